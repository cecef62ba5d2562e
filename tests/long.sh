#!/usr/bin/env bash
# The full campaigns, one after the other, with a summary at the end; `./test --long` runs it. MECHI_LONG_HOURS bounds the whole
# run (18 by default). The exit code is 0 if every campaign ran and passed.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
exec </dev/null

end=$((SECONDS + ${MECHI_LONG_HOURS:-18} * 3600))
out=target/long
mkdir -p "$out"
summary=()
failures=0

campaign() { # campaign NAME MINUTES COMMAND...: runs it for at most MINUTES, with its output in a file
  local name=$1 minutes=$2 begin=$SECONDS log="$out/$1.log" result left=$((end - SECONDS))
  shift 2
  : >"$out/$name.skips"
  [ -n "${MECHI_STRICT:-}" ] || export MECHI_SKIPS=$PWD/$out/$name.skips
  if ((left < 60)); then
    result="not run: no time left"
  else
    echo "==> $name (at most $minutes min, output in $log): $*"
    if timeout --kill-after=60 "$((minutes * 60 < left ? minutes * 60 : left))" "$@" >"$log" 2>&1; then
      result=passed
    elif (($? == 124)); then
      result="timed out"
    else
      result=FAILED
      tail -n 30 "$log"
    fi
  fi
  [ "$result" = passed ] || failures=$((failures + 1))
  summary+=("$(printf '%-22s %5d min  %s' "$name" $(((SECONDS - begin) / 60)) "$result")")
  echo "<== ${summary[-1]}"
  while read -r skip; do summary+=("  SKIPPED $skip"); done <"$out/$name.skips"
}

campaign build 60 cargo build --release --locked --workspace --bins
# Published measurements use the profile of the packages.
RUSTC_WRAPPER='' campaign build-dist 60 cargo build --profile dist --locked --workspace --bin mechi --bin mechictl --bin soak
# The tests of continuous integration, with more rounds where a test draws its input.
MECHI_DIFF_SEEDS=100 MECHI_DIFF_OPERATIONS=2500 MECHI_CRASH_SEEDS=192 MECHI_KILL_ROUNDS=12 campaign tests 120 ./test
MECHI_CONTROL_SEEDS=50000 campaign control-seeds 180 ./test converge_under_faults keep_constraints_that_span_nodes
MECHI_OPERATOR_SEEDS=200 MECHI_REPLAYS=10 campaign operators 60 tests/clients/run -s kubernetes/test_faults.py -k example
MECHI_CONTROL_FAULT_SECONDS=600 campaign durable-control-plane 20 tests/clients/run -s -k kills_and_pauses
campaign real-nodes 30 tests/clients/run -s kubernetes/test_real_nodes.py
campaign undo-namespace 20 tests/clients/run -s kubernetes/test_undo_namespace.py
MECHI_UNDO_KEYS=1000000 campaign undo-many-keys 30 tests/clients/run -s test_undo.py -k many_keys
campaign controller-libraries 40 tests/clients/kubernetes/libraries.sh
MECHI_BACKUP_ROUNDS=1000 campaign backups 30 ./test data_goes_from_etcd
MECHI_ARCHIVE_SECONDS=600 campaign backups-directory 40 ./test archive::faults
MECHI_ARCHIVE_S3=1 campaign seaweedfs 10 tests/oracles.sh
MECHI_ARCHIVE_SECONDS=600 MECHI_ARCHIVE_S3=1 campaign backups-s3 40 ./test archive::faults
MECHI_IMPORT_ROUNDS=200 campaign imports 30 ./test random_histories_of_a_killed_etcd
MECHI_MEMBERSHIP_SEEDS=2000 campaign membership 30 ./test members_change_under_faults
campaign careless-operator 60 target/release/careless --seeds 0..300
campaign takeovers 60 target/release/careless --takeovers --seeds 0..200
campaign careless-mutants 30 target/release/careless --mutants target/careless
MECHI_CERTIFICATES=500 campaign certificates 30 ./test certificates_of_many_kinds
MECHI_AUTH_CASES=100000 campaign authorization 30 ./test a_user_learns
dist=$PWD/target/dist/mechi
for size in 100 1074; do
  MECHI_BIN=$dist MECHI_TAKEOVER_MB=$size campaign "takeover-$size-mb" 30 tests/clients/run -s test_takeover.py -k go_clients
done
MECHI_BIN=$dist campaign takeover-applications 30 tests/clients/run -s test_takeover_long.py
MECHI_BIN=$dist MECHI_RESTARTS=100 MECHI_DATA_MIB=1024 campaign restarts 30 ./test many_restarts
for bytes in 4096 50000; do
  MECHI_BIN=$dist MECHI_RESTARTS=20 MECHI_VALUE_BYTES=$bytes campaign "small-memory-$bytes" 30 ./test small_memory
done
MECHI_BIN=$dist MECHI_MEMORY_MIB=2048 campaign lists 30 ./test many_full_lists
MECHI_BIN=$dist MECHI_SCALE_PERCENT=100 RUST_TEST_THREADS=1 campaign scale 30 ./test scale::
campaign mutants 60 cargo mutants-check
campaign cluster-mutants 60 cargo mutants-sim
campaign failpoints 30 cargo failpoints
MECHI_STORE_KILLS=300 MECHI_STORE_SECONDS=3600 campaign database 120 cargo failpoints generations::
campaign simulator 120 cargo sim --seeds 0..10000
campaign fuzzing 45 cargo fuzz-long run --seconds 2400
# Every workload under every fault: 55 s each, which is ten minutes of each kind of fault.
campaign faults 330 target/release/jepsen matrix --seconds 55 --out "$out/faults"
campaign failpoints-under-load 30 target/release/jepsen matrix --seconds 55 --server target/debug/mechi-failpoints \
  --cells "$(target/release/jepsen list | sed -n 's/^workloads: //p' | sed 's/\(, \|$\)/\/failpoint,/g; s/,$//')" \
  --out "$out/failpoints"
campaign control-plane 20 target/release/jepsen control --minutes 10 --out "$out/control-$(date +%s)"
campaign control-plane-etcd 20 target/release/jepsen control --minutes 10 --server etcd --out "$out/control-etcd-$(date +%s)"
campaign soak 120 target/dist/soak --minutes 60 --out "$out/soak"
RUSTC_WRAPPER='' campaign packages 60 tests/packages.sh

echo
echo "summary after $((SECONDS / 60)) min:"
printf '  %s\n' "${summary[@]}"
exit $((failures > 0))
