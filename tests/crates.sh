#!/usr/bin/env bash
# Packs the two libraries and the crates that they need, and compiles each from its archive. Arguments go to Cargo.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
mapfile -t crates < <(sed -n 's/^\(mechi-[a-z]*\) = .* version = .*/--package=\1/p' Cargo.toml)
cargo package --locked "${crates[@]}" "$@"
