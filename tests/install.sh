#!/usr/bin/env bash
# Installs the three programs of the last commit with `cargo install --git` into an empty folder, and tries them.
# The first argument is Cargo's profile, by default `release`; further ones go to `cargo install`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
top=$PWD profile=${1:-release}
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT

mkdir "$tmp/empty" && cd "$tmp/empty"
commit=$(git -C "$top" rev-parse HEAD)
export AWS_LC_SYS_NO_JITTER_ENTROPY=1
MECHI_COMMIT='' RUSTC_WRAPPER='' CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$tmp/target} cargo install --locked --root . \
  --git "file://$top" --rev "$commit" --profile "$profile" "${@:2}" mechi-server mechi-client mechi-control
"$top/tests/serves.sh" env "PATH=$PWD/bin"
for program in bin/*; do "$program" --version | grep -F "+${commit:0:7}"; done
echo "cargo install works with the profile $profile"
