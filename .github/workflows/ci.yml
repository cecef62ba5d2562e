name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The oracles are packages of Debian 12, and the tests create namespaces and cgroups.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
        with:
          # The tests of upgrades build the last release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          environment-name: tools
          create-args: python=3.15 pip openjdk=25 maven=3.10 nodejs=26 gcc_impl_linux-64=16 gxx_impl_linux-64=16
      - name: Use these toolchains, with Debian's headers and libraries
        run: |
          tools=$MAMBA_ROOT_PREFIX/envs/tools/bin
          for compiler in cc c++; do
            printf '#!/bin/sh\nexec %s --sysroot=/ "$@"\n' "$tools/x86_64-conda-linux-gnu-$compiler" >"$tools/$compiler"
            chmod +x "$tools/$compiler"
          done
          echo "$tools" >>"$GITHUB_PATH"
      - uses: actions/cache@v5
        with:
          path: ~/.cache/mechi/oracles
          key: oracles-${{ hashFiles('tests/oracles.sh', 'tests/clients/requirements.txt') }}
      - run: .ci/run

  artifacts:
    # A release builds them itself.
    if: github.ref_type != 'tag'
    uses: ./.github/workflows/artifacts.yml
    with:
      profile: quick
