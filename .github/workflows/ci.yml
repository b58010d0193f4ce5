# Every job only calls Cargo or a script in .ci/, so a clone can run the same checks.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # The Debian release whose servers the tests expect.
    container:
      image: rust:1.100-bookworm
      # The outage tests create network namespaces, and the servers keep their data in /dev/shm.
      options: --privileged --shm-size 6g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The compatibility tests build the released commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/run

  platform:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: rustup default 1.100
      - run: cargo test --locked --features sqlite
      - run: cargo run --locked --features sqlite --example flash_sale

  checks:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: echo "names=$(.ci/release-check --list | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  release-check:
    needs: checks
    strategy:
      fail-fast: false
      matrix:
        check: ${{ fromJSON(needs.checks.outputs.names) }}
    runs-on: ubuntu-latest
    container:
      image: rust:1.100-bookworm
      options: --privileged --shm-size 6g
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory '*'
      - run: make release-check ONLY=${{ matrix.check }}
