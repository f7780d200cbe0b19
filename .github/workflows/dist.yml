# Builds and checks the release files for a tag, and attaches them to the run. It publishes nothing.
name: dist

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  dist:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml ||
            { echo "::error::$GITHUB_REF_NAME is not the version in pyproject.toml"; exit 1; }
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Install LevelDB's headers for plyvel
        if: matrix.python == '3.15'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends libleveldb-dev
      - run: make dist PYTHON=python${{ matrix.python }}
      - uses: actions/upload-artifact@v6
        with:
          name: compiled-wheel-${{ matrix.python }}
          path: dist/*manylinux*.whl
          if-no-files-found: error
      # These two files do not depend on the Python version.
      - if: strategy.job-index == 0
        uses: actions/upload-artifact@v6
        with:
          name: sdist-and-client-wheel
          path: |
            dist/*.tar.gz
            dist/shardkv_client-*.whl
          if-no-files-found: error
