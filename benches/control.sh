#!/usr/bin/env bash
# Runs `control` with all contenders, and passes its arguments on. It first builds them in the profile `release`: this
# checkout, the controller on kube-rs, and the `mechi-control` of release 0.4.0. Needs micromamba, for kube-apiserver.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
tests/oracles.sh
source tests/env.sh
oracles=$(realpath --no-symlinks --relative-base=. "$MECHI_ORACLES")

release=9e4e45b3
if [ ! -d target/baseline ]; then
  mkdir -p target/baseline.new
  git archive $release | tar x -C target/baseline.new
  mv target/baseline.new target/baseline
fi

build() { cargo build --locked --release "$@"; }
build --manifest-path benches/kube-rs/Cargo.toml --target-dir target/kube-rs
MECHI_COMMIT=$release build --manifest-path target/baseline/Cargo.toml --target-dir target/baseline/target \
  -p mechi-controller --bin mechi-control
build --target-dir target -p mechi-server -p mechi-control -p mechi-benches --bin={mechi,mechi-control,control,widgets}

exec target/release/control --etcd "$oracles/etcd-3.7.5/etcd" --baseline target/baseline/target/release/mechi-control \
  --kube-rs target/kube-rs/release/kube-rs-widgets --kube-apiserver "$oracles/kube-apiserver-1.34.3/kube-apiserver" "$@"
