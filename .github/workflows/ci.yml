name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      # As root, it installs the programs that some tests need, and can create network namespaces.
      - name: All checks
        if: github.event_name != 'schedule'
        run: |
          git config --global --add safe.directory "$PWD"
          sudo --preserve-env env "PATH=$PATH" .ci/run --all
      - name: The newest Flower
        if: github.event_name == 'schedule'
        run: |
          newest=$(pip index versions flwr | sed -n 's/^flwr (\(.*\))$/\1/p')
          make test-flower VERSION="$newest"

  macos:
    runs-on: macos-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.13"
      - run: make demo
      - run: make test

  windows:
    runs-on: windows-latest
    timeout-minutes: 30
    defaults:
      run:
        shell: cmd # it reports only the last exit code, so each command has its own step
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: pip install -c constraints.txt . scikit-learn
      - run: flwr-gossip new my-app
      - run: flwr-gossip simulate .\my-app --nodes 8
      - run: flwr-gossip report runs\*
      - run: flwr-gossip compare .\my-app --nodes 4 --network home
      - run: flwr-gossip convert examples\convert_existing\with_numpy --apply
      - run: flwr-gossip simulate examples\convert_existing\with_numpy --nodes 4
      - run: flwr-gossip run my-app --local 2 2>&1 | findstr WSL
