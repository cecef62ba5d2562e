# Builds the artifacts on each platform, and puts a key with the programs of the archive.
name: Artifacts

on:
  workflow_call:
    inputs:
      profile:
        description: Cargo's profile
        type: string
        required: true

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install --no-self-update --profile minimal -c llvm-tools 1.100 && rustup override set 1.100
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install a glibc whose source is still in the archive
        if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install --yes libc6-dev
      - run: deploy/release --profile "$PROFILE" --url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
        env:
          PROFILE: ${{ inputs.profile }}
      - name: The archive serves a put
        working-directory: ${{ runner.temp }}
        run: |
          tar -xzf "$GITHUB_WORKSPACE"/target/artifacts/*.tar.gz --strip-components 1
          ./mechi --log-level=warn &
          trap 'kill $!' EXIT
          ./mechictl --command-timeout=60s put hello world
          ./mechi-control --version
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts
          retention-days: 3
