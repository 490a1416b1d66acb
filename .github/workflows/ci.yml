# This workflow passes actionlint, but it has not run on GitHub. CONTRIBUTING.md says what has been tested.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: python:3.11-bookworm
      # The tests create network namespaces, use shared memory, and leave orphans for process 1 to reap.
      options: --privileged --shm-size 8g --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests take older releases from the history
      - name: Let Git read the checkout, which belongs to a user outside the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install PyTorch without CUDA's libraries
        run: |
          python3 -m venv .venv
          .venv/bin/pip install --no-deps -c constraints.txt --index-url https://download.pytorch.org/whl/cpu torch
      - run: apt-get update && apt-get install --yes iproute2
      - run: .ci/run

  portable:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: python -m pip install -c constraints.txt -e ".[torch,dev]"
      - name: Run the portable tests whose fixtures do not need Linux
        run: >-
          python -m pytest --timeout-method=thread
          tests/base/platform tests/fabric/keys tests/base/test_files.py tests/fabric/memory/test_arena.py
      - name: Run collectives, DDP and a team
        run: python -m frogzmq doctor --device cpu
