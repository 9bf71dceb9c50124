#!/usr/bin/env bash
# Checks the types of all Python and JavaScript outside of tests and the console, and the format and lints of Go. Installs its
# tools, and needs no build.
set -euo pipefail
cd "$(dirname "$0")/.."

tests/support/install.sh types
tools=$PWD/target/tools
PATH=$tools/python/venv/bin:$tools/go/conda/bin:$tools/types/node_modules/.bin:$PATH

# Runs a command on the files that match the patterns before `--`.
check() {
  local patterns=()
  while [ "$1" != -- ]; do
    patterns+=("$1")
    shift
  done
  git ls-files -z --cached --others --exclude-standard "${patterns[@]}" | xargs -0 "${@:2}"
}

(cd clients/python && mypy)
# These files are older than the check.
unchecked=(
  benches/{chart,cloud,counts,dev_cluster,elections,failover,fair_queue,lost_agent,nomad,saves,takeover}.py
  deploy/release/notices.py crates/session-streams/src/browser/{connections,viewer}.js
)
skipped=(':!clients/python' ':!console' ':!*tests/*' "${unchecked[@]/#/:!}")
check '*.py' "${skipped[@]}" -- mypy --cache-dir target/python-cache/scripts --disallow-untyped-defs --follow-imports silent \
  --ignore-missing-imports
check '*.js' '*.mjs' '*.ts' '*.mts' "${skipped[@]}" -- tsc --noEmit --allowJs --checkJs --strictNullChecks false \
  --useUnknownInCatchVariables false --module node20 --skipLibCheck --typeRoots "$tools/types/node_modules/@types" --types node,vscode

export GOCACHE=$tools/go/cache GOPATH=$tools/go/path GOTOOLCHAIN=local CGO_ENABLED=1 CC=gcc
check '*.go' -- gofmt -d
# The tests also have -race, so the standard library is compiled once.
for module in $(git ls-files --cached --others --exclude-standard '*go.mod'); do go -C "${module%/*}" vet -race ./...; done
go -C clients/go vet -race clock_other.go
