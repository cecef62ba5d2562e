#!/usr/bin/env bash
# Lints the scripts: ruff for Python; and for files newer than the commit below, shellcheck, and mypy outside of tests.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source tests/env.sh
exempt=84d7c9a
python=$MECHI_ORACLES/python/bin/python

new=$(git diff --name-only --find-renames -l0 --diff-filter=A "$exempt" -- && git ls-files --others --exclude-standard)
shell=() typed=()
while read -r file; do
  [ -f "$file" ] || continue
  case $file in
    tests/clients/*.py | tests/tests/*.py | */test_*.py | */conftest.py) ;;
    *.py) typed+=("$file") ;;
    *.sh) shell+=("$file") ;;
    *) if head -n 1 "$file" | grep -aqE '^#!.*\b(ba|da)?sh\b'; then shell+=("$file"); fi ;;
  esac
done <<<"$new"

shellcheck --external-sources --shell=bash "${shell[@]}"
"$python" -m mypy --python-version=3.15 --strict --follow-imports=silent --cache-dir=target/mypy "${typed[@]}"
# The order of imports depends on the current folder.
cd tests/clients
mapfile -t all < <(git ls-files --cached --others --exclude-standard ':/*.py')
"$python" -m ruff format --no-cache --config ruff.toml --check "${all[@]}"
"$python" -m ruff check --no-cache --config ruff.toml "${all[@]}"
