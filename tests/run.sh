#!/usr/bin/env bash
# Runs both tiers of tests: with the optional features, in one pool of cargo-nextest, and without retries.
#
#   tests/run.sh [ARGUMENTS OF cargo nextest run]      for example: tests/run.sh lease_hold
#
# A test fails if its tool is missing. Many need root. tests/support/install.sh installs all tools.
set -euo pipefail
cd "$(dirname "$0")/.."

if ! cargo nextest --version > /dev/null 2>&1; then
  echo "cargo-nextest is missing; run tests/support/install.sh, or: cargo install cargo-nextest --locked" >&2
  exit 1
fi
exec cargo nextest run --locked --workspace --features kubernetes,otlp,s3,testing --run-ignored all "$@"
