name: Soak

on:
  schedule:
    - cron: "17 2 * * 0" # every Sunday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # for the rolling upgrade
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v3
      - name: Set up the programs that tests compare with
        run: sudo apt-get update && sudo apt-get install -y redis-server zsh && sudo systemctl stop redis-server
      - run: ./run soak --minutes 60
