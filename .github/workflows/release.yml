# A tag vVERSION drafts a release with the artifacts of all platforms. It pushes to no registry.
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
      - uses: actions/checkout@v4
      - name: The tag names the version
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - run: tests/crates.sh

  artifacts:
    needs: check
    uses: ./.github/workflows/artifacts.yml
    with:
      profile: dist

  draft:
    needs: artifacts
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: built
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sort -k2 built/*/SHA256SUMS >SHA256SUMS
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { own = $2 == version; next } own' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md SHA256SUMS built/*/mechi*
