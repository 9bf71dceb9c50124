# Runs all suites side by side: each night, on request, and before a release.
name: Suites

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions: {}

env:
  CACHED: |
    target/debug
    target/registry

jobs:
  prepare:
    name: Compile the dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: read
    outputs:
      suites: ${{ steps.list.outputs.suites }}
      key: ${{ steps.list.outputs.key }}
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          persist-credentials: false
      - id: list
        env:
          KEY: suites-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'tests/run.sh') }}
        run: |
          suites=$(tests/suites/run.sh --list | jq --raw-input --null-input --compact-output '[inputs]')
          printf 'suites=%s\nkey=%s\n' "$suites" "$KEY" >> "$GITHUB_OUTPUT"
      - id: cache
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ${{ env.CACHED }}
          key: ${{ steps.list.outputs.key }}
          lookup-only: true
      - if: steps.cache.outputs.cache-hit != 'true'
        run: .github/in-debian.sh tests/run.sh --no-run

  suite:
    name: ${{ matrix.suite }}
    needs: prepare
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.prepare.outputs.suites) }}
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          persist-credentials: false
          # Some suites run the former release, which they take from the history.
          fetch-depth: 0
      - uses: actions/cache/restore@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: ${{ env.CACHED }}
          key: ${{ needs.prepare.outputs.key }}
      - env:
          SUITE: ${{ matrix.suite }}
        run: .github/in-debian.sh tests/suites/run.sh "$SUITE"
