#!/usr/bin/env bash
# Checks that the three programs compile with the `rust-version` of Cargo.toml. Gets that toolchain from conda-forge
# where micromamba is installed, and otherwise with rustup.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)

if command -v micromamba >/dev/null; then
  toolchain=$MECHI_ORACLES/rust-$version
  if [ ! -e "$toolchain/complete" ]; then
    rm -rf "$toolchain"
    # Its dependencies are a second C compiler.
    micromamba create --quiet --yes --prefix "$toolchain" --override-channels --channel conda-forge --no-deps \
      "rust=$version" "rust-std-$(uname -m)-unknown-linux-gnu=$version"
    touch "$toolchain/complete"
  fi
else
  rustup toolchain install --no-self-update --profile minimal "$version"
  toolchain=$(rustup run "$version" rustc --print sysroot)
fi

export PATH=$toolchain/bin:$PATH RUSTC=$toolchain/bin/rustc
"$RUSTC" --version | grep -F "rustc $version"
cargo check --locked --target-dir target/oldest -p mechi-server -p mechi-client -p mechi-controller
