name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    name: Linux
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # some tests run the last release
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - name: Set up the programs that tests compare with
        run: sudo apt-get update && sudo apt-get install -y redis-server shellcheck zsh && sudo systemctl stop redis-server
      - run: .ci/run

  windows:
    name: Client on Windows, without a node
    runs-on: windows-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: python ops/windows/installed.py

  wine:
    name: Client on Windows, under Wine against a node
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - name: Set up Wine
        run: sudo apt-get update && sudo apt-get install -y wine wine64
      - run: ./run windows

  macos:
    name: Demo and client on macOS
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: ./run demo
      - run: python ops/windows/installed.py
        if: ${{ !cancelled() }}
