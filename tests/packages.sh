#!/usr/bin/env bash
# Builds and tries the static programs, the container image, and `cargo install` from a git URL. Needs buildah.
# `tests/clients/run` tests the Debian package.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

deploy/container/static
buildah=(buildah --root "$tmp/images" --runroot "$tmp/run" --storage-driver vfs)
"${buildah[@]}" build --isolation chroot -f deploy/container/Containerfile -o "type=local,dest=$tmp/root" target/static
# A container engine adds these.
install -D -m 644 /etc/hosts "$tmp/root/etc/hosts"
mkdir -p "$tmp/root/proc" "$tmp/root/var/lib/mechi"
tests/serves.sh unshare --mount-proc --root "$tmp/root" --wd /var/lib/mechi

tests/install.sh dist
echo "the static programs, the image and cargo install work"
