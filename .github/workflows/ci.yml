# Every job only calls a script in .ci/, so a clone can run the same checks.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # The Debian release whose servers the tests expect.
    container:
      image: rust:1.95-bookworm
      # The outage tests create network namespaces, and the servers keep their data in /dev/shm.
      options: --privileged --shm-size 6g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility tests build the released commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - run: .ci/run

  msrv:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: make msrv

  dependencies:
    runs-on: ubuntu-latest
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: .ci/deny

  nightly:
    if: github.event_name == 'schedule'
    strategy:
      fail-fast: false
      matrix:
        check: [simulation, histories, released]
    runs-on: ubuntu-latest
    container:
      image: rust:1.95-bookworm
      options: --shm-size 6g
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - run: .ci/nightly ${{ matrix.check }}
