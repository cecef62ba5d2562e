# shellcheck shell=bash
# Sourced from the top of the repository: names the folder of tests/oracles.sh, and puts the tools in it on PATH.
export MECHI_ORACLES="${MECHI_ORACLES:-$PWD/target/oracle}"
for tool in "$MECHI_ORACLES"/tool-*/bin; do
  if [ -d "$tool" ] && [[ :$PATH: != *:$tool:* ]]; then PATH=$tool:$PATH; fi
done
