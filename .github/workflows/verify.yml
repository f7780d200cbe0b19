name: verify

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A new push to a pull request cancels its previous run. Every commit on main is tested.
concurrency:
  group: verify-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  verify:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.15"]  # The oldest and the newest supported version.
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Install Redis, which the gateway is compared with, and LevelDB's headers for plyvel
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-server libleveldb-dev
      - run: make verify PYTHON=python${{ matrix.python }}
