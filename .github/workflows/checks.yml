# The project's own checks. This workflow has not run yet.
name: checks

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests run earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: All checks, as root, because some make networks and small disks
        run: |
          sudo chown -R root: .
          sudo env CI=true PATH="$PATH" bash .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make test

  windows:
    runs-on: windows-2025
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install --no-deps --require-hashes -r locks/build.lock -r locks/test.lock
      - run: python -m pip install --no-deps --no-build-isolation -e .
      - name: The tests that need neither make nor the signals of Unix
        run: python -m pytest -q tests/cluster tests/wire tests/client/test_both_clients.py tests/values/test_codec.py
