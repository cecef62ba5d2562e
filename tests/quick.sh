#!/usr/bin/env bash
# Cargo starts each test program through this script in `./test --quick`. It leaves out those that are slow or need an
# oracle. (`cargo test --lib --bins` would also build the targets that have `test = false`.)
set -euo pipefail
# The modules of `it` that start no program but Mechi's own.
modules=(client_calls::mechi client_watch::mechi config_file edge)

case ${1##*/} in
  bench_smoke-* | control_smoke-* | cells-* | control-* | program-*) echo "not part of --quick" ;;
  it-*)
    all=$("$1" --list --format terse) chosen=()
    for module in "${modules[@]}"; do
      mapfile -t names < <(sed -n "s/^\($module::.*\): test$/\1/p" <<<"$all")
      ((${#names[@]} > 0)) || { echo "tests/quick.sh names a module without tests: $module" >&2 && exit 1; }
      chosen+=("${names[@]}")
    done
    exec "$1" --exact "${chosen[@]}"
    ;;
  *) exec "$@" ;;
esac
