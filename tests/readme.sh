#!/usr/bin/env bash
# Runs the README's commands as a newcomer does: in an empty environment, and on the default ports. The member must print
# what the README shows, keep its key over a restart, and stop cleanly.
#
#   tests/readme.sh           first runs the builds of the README and of the tutorial
#   tests/readme.sh FOLDER    takes programs that are built already
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
readme=$PWD/README.md home=$(mktemp -d)
trap 'rm -rf "$home"' EXIT

if [ $# = 0 ]; then grep -h '^cargo build' "$readme" docs/start/tutorial.md | bash -e; fi
path=$(realpath "${1:-target/release}"):$MECHI_ORACLES/kubectl-1.37:$PATH

blocks() { # blocks LANGUAGE: the README's blocks, without those that build or test
  awk -v first="\`\`\`$1" '/^```$/ { if (block !~ /^(cargo|\.\/test)/) printf "%s", block; within = 0; block = "" }
    within { block = block $0 "\n" } $0 == first { within = 1 }' "$readme"
}
run() { # run COMMANDS: fails unless they and their last background job succeed
  (cd "$home" && env -i HOME="$home" PATH="$path" timeout 300 bash -ec "trap 'jobs -p | xargs -r kill' EXIT
$1
wait \$!")
}

session=$(blocks console)
# A person takes a moment between two commands.
commands=$(sed -n 's/^\$ //p' <<<"$session" |
  sed '/&$/a until mechictl endpoint health >/dev/null 2>&1; do kill -0 $!; sleep 0.1; done')
printed=$(run "$commands") || { cat "$home/mechi.log" >&2 && exit 1; }
diff <(grep -v '^\$ ' <<<"$session") - <<<"$printed"
printed=$(run "$(grep -v ' put ' <<<"$commands")")
[ "$printed" = $'hello\nworld' ]
[ -d "$home/default.etcd/member" ]

printed=$(run "$(blocks sh)")
grep 'successfully rolled out' <<<"$printed"
echo "the README's commands work"
