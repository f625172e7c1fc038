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
    name: Linux, Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
    env:
      PYTHON: python${{ matrix.python }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run the last release
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: mamba-org/setup-micromamba@v2
      - name: Set up the programs that tests compare with
        run: sudo apt-get update && sudo apt-get install -y redis-server shellcheck zsh && sudo systemctl stop redis-server
      - run: .ci/run

  windows:
    name: Client on Windows, without a node
    runs-on: windows-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: python ops/windows/installed.py

  wine:
    name: Client on Windows, under Wine against a node
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    env:
      PYTHON: python3.12
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - uses: mamba-org/setup-micromamba@v2
      - name: Set up Wine
        run: sudo apt-get update && sudo apt-get install -y wine wine64
      - run: ./run windows

  macos:
    name: Demo and client on macOS
    runs-on: macos-latest
    timeout-minutes: 30
    env:
      PYTHON: python3.13
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: ./run demo
      - run: python ops/windows/installed.py
        if: ${{ !cancelled() }}
