# Checks the dependencies against the RustSec database. It is separate from CI, because a new advisory must not hide the
# result of the tests. It also runs each night, because advisories appear without any change here.
name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "47 1 * * *"
  workflow_call:

permissions: {}

jobs:
  deny:
    name: Check advisories, licences and sources
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          persist-credentials: false
      - name: Install cargo-deny
        run: |
          "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/deny" --override-channels --channel conda-forge \
            'cargo-deny>=0.19'
      - run: PATH="$RUNNER_TEMP/deny/bin:$PATH" cargo deny --locked check
