#!/usr/bin/env bash
# Installs the three programs of the last commit with `cargo install --git` into an empty folder, and tries them.
# The argument is Cargo's profile: `release` by default, as for `cargo install`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
top=$PWD profile=${1:-release}
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

mkdir "$tmp/empty" && cd "$tmp/empty"
RUSTC_WRAPPER='' CARGO_TARGET_DIR=$tmp/target cargo install --locked --git "file://$top" --profile "$profile" --root . \
  mechi-server mechi-client mechi-controller
"$top/tests/serves.sh" env "PATH=$PWD/bin"
bin/mechi-control --help >/dev/null
echo "cargo install works with the profile $profile"
