name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: nightly-${{ github.ref }}

jobs:
  # The soak includes this suite. It uses no pins, so a new release of a library can break it; a
  # separate job shows that within minutes.
  install:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.14"
      - run: .ci/install

  suites:
    strategy:
      fail-fast: false
      matrix:
        mode: [release, soak]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The upgrade tests run earlier releases from the history.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          # .ci/bindings tests the version that .venv does not use.
          python-version: |
            3.15
            3.14
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Install MinIO and actionlint
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge minio-server actionlint
          echo "$RUNNER_TEMP/tools/bin" >> "$GITHUB_PATH"
      # The tests that use network namespaces and loop devices need root. As root, .ci/run also installs
      # the system packages that it needs.
      - name: Run the suites
        run: >-
          sudo env PATH="$PATH" PYTHON=python3.14 CHROMIUM="$(command -v google-chrome)"
          .ci/run ${{ matrix.mode }}
