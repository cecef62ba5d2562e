#!/usr/bin/env bash
# Packs the two libraries and the crates that they need, and compiles each from its archive. Arguments go to Cargo.
# Each archive must contain the licence.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
mapfile -t crates < <(sed -n 's/^\(mechi-[a-z]*\) = .* version = .*/--package=\1/p' Cargo.toml)
cargo package --locked "${crates[@]}" "$@"
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
for crate in "${crates[@]#--package=}"; do
  tar -xOf "${CARGO_TARGET_DIR:-target}/package/$crate-$version.crate" "$crate-$version/LICENSE" | cmp - LICENSE
done
