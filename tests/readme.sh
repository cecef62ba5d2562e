#!/usr/bin/env bash
# Runs the README's commands as a newcomer does: in an empty environment, and on the default ports, in a network
# namespace. The cluster must print what the README shows, and stop cleanly.
#
#   tests/readme.sh --build    first runs the README's builds, and checks that they compile nothing twice
#   tests/readme.sh FOLDER     takes programs that are built already
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
readme=$PWD/README.md home=$(mktemp -d)
trap 'rm -rf "$home"' EXIT

start=$(grep -m 1 '^cargo run' "$readme")
if [ "${1:?--build or a folder}" = --build ]; then
  # Within one build, Cargo may compile a crate for the target and for build scripts.
  { echo "$start -- --help" && grep '^cargo build' "$readme"; } | while read -r build; do
    RUSTC_WRAPPER='' CARGO_TERM_COLOR=never $build 2>&1 | tee >(cat >&2) | awk '$1 == "Compiling" && !seen[$2, $3]++'
  done >"$home/compiled"

  # The second build must also compile those of its crates that the first one needed only for build scripts.
  cargo tree --locked --edges normal,no-proc-macro --prefix none -p mechi-server -p mechi-client |
    awk '{ print "Compiling", $1, $2 }' >"$home/linked"
  if sort "$home/compiled" | uniq -d | grep -wFf "$home/linked"; then
    echo "the README's builds compile these twice" >&2 && exit 1
  fi

  if grep -qa FAILPOINTS target/release/mechi; then echo "the release build has failpoints" >&2 && exit 1; fi
  set -- target/release
fi
path=$MECHI_ORACLES/kubectl-1.37:$PATH

# The newcomer's clone: the program that `cargo run` starts, and the programs that its build has made.
grep -qx "name = \"${start##* }\"" examples/quickstart/Cargo.toml
mkdir -p "$home/target/debug"
cp target/debug/quickstart "$home/target/debug"
ln -s "$(realpath "$1")" "$home/target/release"

blocks() { # blocks LANGUAGE: the README's blocks, without those that build or test
  awk -v first="\`\`\`$1" '/^```$/ { if (block !~ /^(cargo|\.\/test)/) printf "%s", block; within = 0; block = "" }
    within { block = block $0 "\n" } $0 == first { within = 1 }' "$readme"
}
run() { # run COMMANDS: fails unless they and their last background job succeed
  (cd "$home" && env -i HOME="$home" PATH="$path" timeout 300 unshare --map-root-user --net bash -ec "ip link set lo up
trap 'jobs -p | xargs -r kill' EXIT
$1
wait \$!")
}

# The commands run once the cluster serves, and Ctrl-C follows them.
with_cluster() { # with_cluster COMMANDS
  run "CARGO=true target/debug/quickstart >cluster.log 2>&1 &
until grep -qs Ctrl-C cluster.log; do kill -0 \$!; sleep 0.1; done
$1
kill -INT \$!" || { cat "$home/cluster.log" >&2 && return 1; }
}

# A newcomer pastes the quickstart's suggestion, and then tries the README's example on the same cluster.
suggestion='(eval "$(grep -E "^(export|mechictl) " cluster.log)") >suggestion.log'
session=$(blocks console)
printed=$(with_cluster "$suggestion
$(sed -n 's/^\$ //p' <<<"$session")")
[ "$(grep -c http:// "$home/suggestion.log")" = 3 ]
diff <(grep -v '^\$ ' <<<"$session") - <<<"$printed"

path=$home/target/release:$path
printed=$(run "$(blocks sh)")
grep 'successfully rolled out' <<<"$printed"
echo "the README's commands work"
