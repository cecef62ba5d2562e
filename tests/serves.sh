#!/usr/bin/env bash
# Starts `mechi` with default flags in a network namespace, and writes a key with `mechictl`. The arguments are a
# command that runs each of the two, such as `env PATH=FOLDER`.
set -euo pipefail
# shellcheck disable=SC2016 # The inner shell expands them.
timeout 120 unshare --map-root-user --net --pid --kill-child bash -ec '
  ip link set lo up
  "$@" mechi --log-level=error &
  "$@" mechictl --endpoints=localhost:2379 --command-timeout=60s put hello world' - "$@"
