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
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Install MinIO
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge minio-server
          echo "$RUNNER_TEMP/tools/bin" >> "$GITHUB_PATH"
      - run: sudo env PATH="$PATH" PYTHON=python3.14 .ci/run

  newest-python:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Install Redis, which the gateway is compared with, and LevelDB's headers for plyvel
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-server libleveldb-dev
      - run: make lint test PYTHON=python3.15

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - run: make PYTHON=python3.14
      - run: .venv/bin/shardkv version
      - run: .venv/bin/python -m labs run 3A
      - run: make demo
      - run: make test

  # The client runs on Windows, against a cluster in WSL 2, which forwards its ports to localhost.
  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    env:
      MSYS_NO_PATHCONV: "1"  # Git Bash would turn the paths for WSL into Windows paths.
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - name: Install each package, and check it without a cluster
        run: |
          python -m pip install .
          python tests/platforms/client_check.py
          python -m venv .venv
          .venv/Scripts/python -m pip install ./client
          .venv/Scripts/python tests/platforms/client_check.py
      - name: Install the server in WSL
        run: |
          wsl --install Ubuntu-26.04 --no-launch --web-download
          wsl --set-default Ubuntu-26.04
          wsl --user root --exec apt-get update
          wsl --user root --exec apt-get install --yes --no-install-recommends python3-venv
          wsl --user root --exec python3 -m venv /opt/shardkv
          wsl --user root --exec /opt/shardkv/bin/pip install .
      - name: Check each package against the cluster
        timeout-minutes: 10
        run: |
          wsl --user root --exec /opt/shardkv/bin/shardkv up --data /var/lib/shardkv > up.log 2> up-errors.log &
          up=$!
          trap 'cat up.log up-errors.log; wsl --terminate Ubuntu-26.04' EXIT
          until grep -q '^ready' up.log; do
            kill -0 "$up"
            sleep 1
          done
          python tests/platforms/client_check.py 127.0.0.1:7400
          .venv/Scripts/python tests/platforms/client_check.py 127.0.0.1:7400
