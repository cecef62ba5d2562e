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
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The tests of upgrades build earlier releases.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: ~/.cache/mechi/oracles
          key: oracles-${{ hashFiles('tests/oracles.sh', 'tests/clients/requirements.txt') }}
      - run: .ci/run

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: tests/oldest-rust.sh

  artifacts:
    # A release builds them itself.
    if: github.ref_type != 'tag'
    uses: ./.github/workflows/artifacts.yml
    with:
      profile: quick
