#!/usr/bin/env bash
# The long campaigns; `./test --long` runs this script.
#
#   ./test --long             all campaigns, for at most MECHI_LONG_HOURS (18)
#   ./test --long NAME...     these campaigns; a NAME may be a pattern, such as 'faults-*'
#   ./test --long --resume    those that have not passed at this commit
#   ./test --long --missing   those that have never run, or whose last run did not pass
#   ./test --long --list      each campaign with its time limit, and its last result with commit and date
#
# Logs go to target/long and results to tests/long.results, or both to the folder MECHI_LONG_OUT. The exit code is 0 if
# every chosen campaign has passed.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
source tests/env.sh
exec </dev/null

out=$(realpath -m "${MECHI_LONG_OUT:-target/long}")
results=${MECHI_LONG_OUT:-tests}/long.results
# Recording or committing a result does not change what is tested.
tested=(. ':!tests/long.results')
commit=$(git log -1 --format=%h -- "${tested[@]}" 2>/dev/null) || commit=unknown
[ -z "$(git status --porcelain --untracked-files=no -- "${tested[@]}" 2>/dev/null)" ] || commit+=-dirty
end=$((SECONDS + ${MECHI_LONG_HOURS:-18} * 3600))
mode=run chosen=("${@:-*}") status=0
case $* in
  --list | --resume | --missing) mode=${1#--} chosen=('*') ;;
  -h | --help) sed -n '2,/^set /s/^# \?//p' tests/long.sh && exit ;;
esac

matches() { # matches NAME PATTERN...
  local pattern
  # shellcheck disable=SC2053
  for pattern in "${@:2}"; do [[ $1 != $pattern ]] || return 0; done
  return 1
}

if [ "$mode" = list ]; then
  printf '%-24s %5s  %-11s %5s  %-14s %s\n' campaign limit result took commit date
else
  mapfile -t names < <(tests/long.sh --list | awk 'NR > 1 && /^[^ ]/ { print $1 }')
  for pattern in "${chosen[@]}"; do
    for name in "${names[@]}"; do matches "$name" "$pattern" && continue 2; done
    echo "no campaign is called $pattern; ./test --long --list names them" >&2 && exit 2
  done
  mkdir -p "$out" && tests/oracles.sh && source tests/env.sh || exit
  # `timeout` has its own process group, which Ctrl-C does not reach.
  trap 'jobs -p | xargs -r kill; wait; exit 130' INT TERM HUP
fi

# All simulations name the same packages, so that they share one build.
seeds=(--locked --profile seeds -p mechi-controller -p mechi-sim)

# Builds the programs that a command starts, so that each campaign runs alone, and on the present code.
build_for() {
  local words="$* ${MECHI_BIN:-}" programs=(--bin mechi --bin mechictl)
  ! matches "$words" '*./test *' '*tests/clients/*' 'target/debug/*' ||
    cargo build --locked --workspace --bins --tests --examples || return
  ! matches "$words" '*mechi-failpoints*' 'cargo mutants-*' 'cargo failpoints *' || cargo mutants-build || return
  [[ $words != *target/release/* ]] || cargo build --release --locked --workspace --bins || return
  [[ $words != *'--profile seeds'* && $words != *target/seeds/* ]] ||
    cargo build "${seeds[@]}" --test controllers --test scheduler --bin sim || return
  # Published measurements use the profile of the packages.
  [[ $words != *target/dist/soak* ]] || programs+=(--bin soak)
  [[ $words != *target/dist/* ]] || RUSTC_WRAPPER='' cargo build --profile dist --locked --workspace "${programs[@]}"
}

record() { # record NAME RESULT DURATION: replaces the campaign's line; the lock lets campaigns run side by side
  local others
  flock 9
  others=$(grep -sv "^$1 " "$results")
  printf '%s\n%-24s %-11s %5s  %-14s %s\n' "$others" "$@" "$commit" "$(date -u +%F)" | grep . | LC_ALL=C sort -o "$results"
} 9>"$out/results.lock"

campaign() { # campaign NAME MINUTES COMMAND...: runs it for at most MINUTES after its build, and records the result
  local name=$1 minutes=$2 file=$out/$1 result=- at=- took=- day=- left=$((end - SECONDS)) begin line
  shift 2
  if line=$(grep -s "^$name " "$results"); then read -r _ result took at day <<<"$line"; fi
  if [ "$mode" = list ]; then
    printf '%-24s %4dm  %-11s %5s  %-14s %s\n' "$name" "$minutes" "$result" "$took" "$at" "$day"
    [ ! -f "$file.skips" ] || sed 's/^/  SKIPPED /' "$file.skips"
    return
  fi
  matches "$name" "${chosen[@]}" || return 0
  [ "$mode $result" != "missing passed" ] || return 0
  # Two runs with uncommitted changes may have tested different code.
  [[ "$mode $result $at" != "resume passed $commit" || $commit == *-dirty || $commit == unknown ]] || return 0
  if ((left < 60)); then
    echo "<== $name: not run, no time left"
    status=1 && return
  fi
  echo "==> $name (at most $minutes min, output in $file.log): $*"
  : >"$file.skips"
  [ -n "${MECHI_STRICT:-}" ] || export MECHI_SKIPS=$file.skips
  result=FAILED begin=$SECONDS
  if build_for "$@" >"$file.log" 2>&1; then
    begin=$SECONDS
    timeout --kill-after=60 "$((minutes * 60 < left ? minutes * 60 : left))" "$@" >>"$file.log" 2>&1 &
    wait $!
    case $? in 0) result=passed ;; 124) result=timed-out ;; esac
  fi
  # Cargo passes if its filter matches no test.
  if [ "$result" = passed ] && grep -aq '^test result:' "$file.log"; then
    grep -aq '^test result: ok. [1-9]' "$file.log" || result=no-test-ran
  fi
  [ "$result" = passed ] || { status=1 && tail -n 30 "$file.log"; }
  [[ $result != passed || ! -s $file.skips ]] || result=with-skips
  record "$name" "$result" "$(((SECONDS - begin + 59) / 60))m"
  echo "<== $name: $result"
}

# The tests of continuous integration, with more rounds where a test draws its input.
MECHI_CRASH_SEEDS=192 MECHI_KILL_ROUNDS=12 campaign tests 120 ./test
differential=(env MECHI_DIFF_SEEDS=100 MECHI_DIFF_OPERATIONS=2500 ./test --test it)
campaign differential 120 "${differential[@]}" differential::responses_equal auth_differential::
campaign differential-cluster 120 "${differential[@]}" differential::responses_of_three
controllers=(cargo test "${seeds[@]}" --test controllers -- --nocapture)
scheduler=(cargo test "${seeds[@]}" --test scheduler -- --nocapture)
MECHI_CONTROL_SEEDS=50000 \
  campaign seeds-controllers 120 "${controllers[@]}" controllers_converge --skip workload_controllers
# In parts: together they take over an hour on two slow cores.
for part in 0 1 2 3 4; do
  MECHI_CONTROL_FROM=$((part * 10000)) MECHI_CONTROL_SEEDS=10000 \
    campaign "seeds-workloads-$part" 60 "${controllers[@]}" workload_controllers_converge
done
MECHI_CONTROL_SEEDS=50000 campaign seeds-schedulers 120 "${scheduler[@]}" schedulers_converge
MECHI_CONTROL_SEEDS=50000 campaign seeds-topology 120 "${scheduler[@]}" schedulers_keep_constraints
MECHI_OPERATOR_SEEDS=200 MECHI_REPLAYS=10 \
  campaign operators 60 tests/clients/run -s kubernetes/test_faults.py -k example
MECHI_CONTROL_FAULT_SECONDS=600 campaign durable-control-plane 20 tests/clients/run -s -k kills_and_pauses
campaign real-nodes 30 tests/clients/run -s kubernetes/test_real_nodes.py
campaign helm-chart 20 tests/clients/run -s kubernetes/test_chart_long.py
campaign undo-namespace 20 tests/clients/run -s kubernetes/test_undo_namespace.py
MECHI_UNDO_KEYS=1000000 campaign undo-many-keys 30 tests/clients/run -s test_undo.py -k many_keys
campaign controller-libraries 40 tests/clients/kubernetes/libraries.sh
MECHI_BACKUP_ROUNDS=1000 campaign backups 30 ./test --test it data_goes_from_etcd
MECHI_ARCHIVE_SECONDS=600 campaign backups-directory 40 ./test --test it archive::faults
MECHI_ARCHIVE_SECONDS=600 MECHI_ARCHIVE_S3=1 campaign backups-s3 50 ./test --test it archive::faults
MECHI_IMPORT_ROUNDS=200 campaign imports 30 ./test --test it random_histories_of_a_killed_etcd
MECHI_MEMBERSHIP_SEEDS=2000 campaign membership 30 ./test --test membership members_change_under_faults
campaign careless-operator 60 target/release/careless --seeds 0..300
campaign takeovers 60 target/release/careless --takeovers --seeds 0..200
campaign careless-mutants 30 target/debug/careless --mutants target/careless
MECHI_CERTIFICATES=500 campaign certificates 30 ./test --test it certificates_of_many_kinds
MECHI_AUTH_CASES=100000 campaign authorization 30 ./test --test authorization a_user_learns
dist=$PWD/target/dist/mechi
for size in 100 1074; do
  MECHI_BIN=$dist MECHI_TAKEOVER_MB=$size \
    campaign "takeover-$size-mb" 30 tests/clients/run -s test_takeover.py -k go_clients
done
MECHI_BIN=$dist campaign takeover-applications 30 tests/clients/run -s test_takeover_long.py
MECHI_BIN=$dist MECHI_RESTARTS=100 MECHI_DATA_MIB=1024 campaign restarts 30 ./test --test it many_restarts
for bytes in 4096 50000; do
  MECHI_BIN=$dist MECHI_RESTARTS=20 MECHI_VALUE_BYTES=$bytes \
    campaign "small-memory-$bytes" 30 ./test --test it small_memory
done
MECHI_BIN=$dist MECHI_MEMORY_MIB=2048 campaign lists 30 ./test --test it many_full_lists
MECHI_BIN=$dist MECHI_SCALE_PERCENT=100 RUST_TEST_THREADS=1 campaign scale 30 ./test --test it scale::
campaign mutants 60 cargo mutants-check
campaign cluster-mutants 60 cargo mutants-sim
campaign failpoints 30 cargo failpoints
MECHI_STORE_KILLS=300 MECHI_STORE_SECONDS=3600 campaign database 120 cargo failpoints generations::
campaign simulator 120 target/seeds/sim --seeds 0..10000
campaign fuzzing 45 target/debug/fuzz run --seconds 2400
# Every workload under every fault: 55 s each, which is ten minutes of each kind of fault.
# The names of `jepsen list`, which is not built yet when the campaigns are listed.
workloads=(register set watch kube lease lock lock-fenced election compact txn none)
for workload in "${workloads[@]}"; do
  # shellcheck disable=SC2016
  campaign "faults-$workload" 45 bash -c '"$0" matrix --seconds 55 --out "$2" --cells \
    "$("$0" list | sed -E "1d; /^failpoint /d; s|^([^ ]+).*|$1/\1|" | paste -sd,)"' \
    target/release/jepsen "$workload" "$out/faults/$workload"
done
campaign failpoints-under-load 30 target/release/jepsen matrix --seconds 55 --server target/debug/mechi-failpoints \
  --cells "$(printf '%s/failpoint\n' "${workloads[@]}" | paste -sd,)" --out "$out/failpoints"
campaign control-plane 20 target/release/jepsen control --minutes 10 --out "$out/control-$(date +%s)"
campaign control-plane-etcd 20 target/release/jepsen control --minutes 10 --server etcd \
  --out "$out/control-etcd-$(date +%s)"
campaign soak 120 target/dist/soak --minutes 60 --out "$out/soak"
RUSTC_WRAPPER='' campaign packages 60 tests/packages.sh
campaign install 30 tests/install.sh
RUSTC_WRAPPER='' campaign documented-builds 45 tests/readme.sh
campaign oldest-rust 20 tests/oldest-rust.sh
RUSTC_WRAPPER='' campaign crates 30 tests/crates.sh
for platform in arm64 macos; do
  RUSTC_WRAPPER='' campaign "$platform" 30 tests/platforms.sh "$platform" --profile quick
done

[ "$mode" = list ] || tests/long.sh --list
exit "$status"
