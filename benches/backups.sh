#!/usr/bin/env bash
# Measures what continuous backups add to the p99 of puts: three members on loopback, in turns without and with an
# encrypted backup to a directory on the same disk. The exit code is 0 if the median rises by at most a quarter.
#
#   benches/backups.sh target/dist/mechi target/dist/load [RATE [ROUNDS [SECONDS]]]
#
# RATE is in puts a second. A run of 70 s has 14 writes of changes and one proof of a minute.
set -euo pipefail
mechi=$1 load=$2 rate=${3:-4500} rounds=${4:-3} seconds=${5:-70}
home=$(mktemp -d)
cluster=
stop() {
  if [ -n "$cluster" ]; then kill "$cluster" && wait "$cluster"; fi
  cluster=
}
trap 'stop || true; rm -rf "$home"' EXIT
head -c 32 /dev/urandom >"$home/key"

measure() { # measure NAME FLAG...: prints the result of one run, and appends its p99 to the file NAME
  local endpoints line tries
  rm -rf "$home/cluster" "$home/target"
  mkdir "$home/target"
  "$mechi" local --members 3 --base-port 0 --dir "$home/cluster" -- "${@:2}" >"$home/out" 2>&1 &
  cluster=$!
  for ((tries = 0; tries < 300; tries++)); do
    if endpoints=$(grep -Eom1 '(127\.0\.0\.1:[0-9]+,){2}127\.0\.0\.1:[0-9]+' "$home/out"); then break; fi
    sleep 0.1
  done
  [ -n "$endpoints" ] || { cat "$home/out" && exit 1; }
  line=$("$load" --endpoints "$endpoints" --rate "$rate" --seconds "$seconds")
  stop
  echo "$1: $line"
  sed -E 's/.* p99 ([^ ]+) .*/\1/; s/,//g' <<<"$line" >>"$home/$1"
}

median() { sort -g "$home/$1" | sed -n "$(((rounds + 1) / 2))p"; }

for ((round = 0; round < rounds; round++)); do
  measure without
  measure with --backup-to="$home/target" --backup-key-file="$home/key"
  "$mechi" backup list "$home/target" | grep proven
done
awk -v without="$(median without)" -v with="$(median with)" 'BEGIN {
  printf "median p99: %s ms without, %s ms with backups, %.2f times\n", without, with, with / without
  exit with > 1.25 * without
}'
