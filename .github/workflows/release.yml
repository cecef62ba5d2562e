# A tag vVERSION drafts a release with the artifacts of all platforms, if the tests pass. It pushes to no registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - name: The tag names the version
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - run: rustup toolchain install --no-self-update --profile minimal 1.100 && rustup override set 1.100
      - run: tests/crates.sh

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install --no-self-update --profile minimal 1.100 && rustup override set 1.100
      - run: cargo install --locked cargo-deny@0.22.3
      - run: cargo deny --locked --workspace --exclude-dev check --config deploy/advisories.toml advisories

  tests:
    needs: check
    uses: ./.github/workflows/ci.yml

  artifacts:
    needs: check
    uses: ./.github/workflows/artifacts.yml
    with:
      profile: dist

  draft:
    needs: [advisories, tests, artifacts]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v8
        with:
          path: built
      - name: Join the platforms
        run: |
          mkdir release
          for platform in built/*; do
            (cd "$platform" && sha256sum --check SHA256SUMS)
            cp "$platform"/mechi* release
          done
          deploy/release --out release index
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { own = $2 == version; next } own' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md release/*
