#!/usr/bin/env bash
# On x86-64: cross-compiles the programs for `arm64` and runs them under QEMU, or for `macos`, where they cannot run.
# Further arguments go to deploy/release.
# arm64 needs Debian's qemu-user, gcc-aarch64-linux-gnu and libc6-dev-arm64-cross.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
case ${1:-} in
  arm64) target=aarch64-unknown-linux-gnu ;;
  macos) target=aarch64-apple-darwin ;;
  *) echo "usage: tests/platforms.sh arm64|macos [OPTION...]" >&2 && exit 2 ;;
esac
top=$PWD tools=$MECHI_ORACLES/cross tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

rustup target add "$target"

if [ "$1" = arm64 ]; then
  deploy/release --target "$target" --out "$tmp" "${@:2}"
  cd "$tmp"
  tar -xzf ./*.tar.gz --strip-components 1
  "$top/tests/serves.sh" qemu-aarch64
  qemu-aarch64 mechi --version | grep -x 'Go OS/Arch: linux/arm64'
  # This control plane starts, and serves its API until the command has ended.
  # shellcheck disable=SC2016 # The inner shell expands it.
  qemu-aarch64 mechi-control test -- sh -c '"$0" get namespace default' "$MECHI_ORACLES/kubectl-1.37/kubectl"
  echo "the programs for arm64 work"
  exit
fi

if [ ! -x "$tools/zig/bin/cargo-zigbuild" ]; then
  python3 -m venv "$tools/zig"
  "$tools/zig/bin/pip" install --quiet --no-compile cargo-zigbuild==0.25.1 ziglang==0.17.1
fi
# Zig has macOS's C library, but not the two frameworks through which clients read the system's CAs. The linker needs
# only their symbols, and takes those that the crates with the bindings declare.
for pair in CoreFoundation:core-foundation-sys Security:security-framework-sys; do
  name=${pair%:*}
  manifest=$(cargo metadata --locked --format-version 1 --filter-platform "$target" |
    jq -r ".packages[] | select(.name == \"${pair#*:}\").manifest_path")
  symbols=$(grep -rhoP 'pub (fn|static) \K\w+' "${manifest%/*}/src" | sort -u | sed 's/^/_/' | paste -sd,)
  install -D -m 644 /dev/stdin "$tools/frameworks/$name.framework/$name.tbd" <<END
--- !tapi-tbd
tbd-version: 4
targets: [ arm64-macos ]
install-name: '/System/Library/Frameworks/$name.framework/Versions/A/$name'
exports:
  - targets: [ arm64-macos ]
    symbols: [ $symbols ]
...
END
done
PATH=$tools/zig/bin:$PATH RUSTFLAGS="${RUSTFLAGS:-} -L framework=$tools/frameworks" \
  deploy/release --target "$target" --out "$tmp" "${@:2}"
tar -xzf "$tmp"/*.tar.gz --strip-components 1 -C "$tmp"
for program in mechi mechictl mechi-control; do
  [ "$(od -An -N8 -tx4 "$tmp/$program")" = ' feedfacf 0100000c' ] # Mach-O for arm64
done
echo "the programs for macOS link"
