#!/usr/bin/env bash
# Runs the two libraries for controllers against the programs in target/debug: an operator with kube-rs, and
# controller-runtime's own suites, unmodified, under envtest. Needs Go.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../../.."
source tests/env.sh
cd tests/clients/kubernetes
oracles=$MECHI_ORACLES
export PATH=$PWD/../../../target/debug:$oracles/kubectl-1.37:$PATH CARGO_TARGET_DIR=$oracles/kube-rs
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

cargo clippy --quiet --locked --manifest-path kube-rs/Cargo.toml -- -D warnings
cargo build --quiet --locked --manifest-path kube-rs/Cargo.toml
mechi-control test -- "$CARGO_TARGET_DIR/debug/kube-rs-operator"
mechi-control test --seeds 3 --faults-to "$work/faults" -- "$CARGO_TARGET_DIR/debug/kube-rs-operator" 2>&1 |
  tee "$work/seeds.log"
grep -q 'faults in all: [1-9]' "$work/seeds.log" || { echo "the operator met no fault" >&2 && exit 1; }

cd "$work"
KUBEBUILDER_ASSETS=$(mechi-control envtest assets)
export KUBEBUILDER_ASSETS
cp -r --no-preserve=mode "$(go mod download -json sigs.k8s.io/controller-runtime@v0.25.3 | jq -r .Dir)" suites
cd suites
# The skipped tests download the real programs. Beside other tests, the suite `cache` can outlast Go's default limit.
go test -vet=off -timeout=30m ./pkg/{client,cache,manager,controller,controller/controllerutil,builder,envtest} \
  -ginkgo.skip='download binaries'
