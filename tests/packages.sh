#!/usr/bin/env bash
# Builds and tries the static programs, the container image, and `cargo install` from a git URL. Needs buildah.
# `tests/clients/run` tests the Debian package.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
top=$PWD
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

serves() { # serves PREFIX...: starts a member with default flags, and writes through its host name
  timeout 120 unshare --map-root-user --net --pid --kill-child bash -ec '
    ip link set lo up
    "$@" mechi --log-level=error &
    "$@" mechictl --endpoints=localhost:2379 --command-timeout=60s put hello world' - "$@"
}

server/container/static
buildah=(buildah --root "$tmp/images" --runroot "$tmp/run" --storage-driver vfs)
"${buildah[@]}" build --isolation chroot -f server/container/Containerfile -o "type=local,dest=$tmp/root" target/static
# A container engine adds these.
install -D -m 644 /etc/hosts "$tmp/root/etc/hosts"
mkdir -p "$tmp/root/proc" "$tmp/root/var/lib/mechi"
serves unshare --mount-proc --root "$tmp/root" --wd /var/lib/mechi

mkdir "$tmp/empty" && cd "$tmp/empty"
CARGO_TARGET_DIR=$tmp/target cargo install --locked --git "file://$top" --root . mechi-server mechi-client
serves env "PATH=$PWD/bin"
echo "the static programs, the image and cargo install work"
