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
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml ||
            { echo "::error::$GITHUB_REF_NAME is not the version in pyproject.toml"; exit 1; }
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error
