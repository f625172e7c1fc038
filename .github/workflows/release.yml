name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3 # installs the interpreter of the Debian package
      - run: ./run release build dist --tag "$GITHUB_REF_NAME" --compiled python3.15
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: dist

  # This job runs no code of the project, because it may publish.
  upload:
    needs: [checks, build]
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write # trusted publishing
      contents: write # the downloads of the release
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: dist/index
      - name: Upload the downloads
        run: gh release create "$GITHUB_REF_NAME" dist/downloads/* --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
