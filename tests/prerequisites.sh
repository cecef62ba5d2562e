#!/usr/bin/env bash
# Checks what `./test` cannot fetch, and names all that is missing. The argument is its tier: quick, default, full
# or long.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
missing=() packages=() afterwards=''
has() { type -P "$1" >/dev/null; }
lacks() { missing+=("$1") packages+=("${@:2}"); } # lacks WHAT PACKAGE...

at_least() { printf '%s\n' "$1" "$2" | sort -CV; } # at_least WANTED FOUND

rust=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
if ! at_least "cargo $rust" "$(cargo --version 2>/dev/null)"; then
  lacks "Rust $rust or newer (https://rustup.rs)"
  # The default toolchain stays as it is.
  if has rustup; then afterwards='rustup toolchain install stable && rustup override set stable'; fi
fi
echo '#include <stdio.h>' | cc -E - >/dev/null 2>&1 || lacks "a C compiler" gcc libc6-dev

case $1 in full | long) needs_oracles=true ;; *) needs_oracles=false ;; esac
if [ $needs_oracles = true ]; then
  python3 -c 'import pip, sys, venv; sys.exit(sys.version_info < (3, 15))' 2>/dev/null ||
    lacks "Python 3.15 or newer with pip, as the first python3 on PATH"
  at_least go1.27 "$(go env GOVERSION 2>/dev/null)" || lacks "Go 1.27 or newer"
  if ! has apt-get || ! has dpkg-deb; then lacks "apt and dpkg (Debian or Ubuntu)"; fi
  has git || [ ! -e .git ] || lacks git git
  if ! has unshare || ! has flock; then
    lacks "unshare and flock" util-linux
  elif ! unshare --map-root-user --net --pid --fork --mount-proc true 2>/dev/null; then
    lacks "user namespaces, which this machine or container forbids"
  fi
fi

((${#missing[@]} > 0)) || exit 0
exec >&2
printf 'missing: %s\n' "${missing[@]}"
if ((${#packages[@]} > 0)) && has apt-get; then
  if ((EUID == 0)); then sudo=''; else sudo='sudo '; fi
  afterwards="${sudo}apt-get update && ${sudo}apt-get install ${packages[*]}${afterwards:+ && $afterwards}"
fi
[ -z "$afterwards" ] || printf 'This command installs what can be installed:\n  %s\n' "$afterwards"
[ $needs_oracles = false ] || echo './test without a tier needs only Rust and a C compiler.'
exit 1
