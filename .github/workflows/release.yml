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
    env:
      PYTHON: python3.11 # the Debian package depends on this version, which Debian 12 has
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.14
            3.11
      - run: ./run release build dist --tag "$GITHUB_REF_NAME" --compiled python3.11 python3.14
      - uses: actions/upload-artifact@v4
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
      - uses: actions/download-artifact@v5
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
