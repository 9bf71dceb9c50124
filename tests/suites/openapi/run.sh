#!/usr/bin/env bash
# Validates the OpenAPI document of $REGENT_TEST_BINARY, generates clients from it in the folder $1, and runs them against a cluster.
set -euo pipefail
cp "$(dirname "$0")"/life.{py,mts} "$1"
cd "$1"

"$REGENT_TEST_BINARY" internal openapi > openapi.json
openapi-spec-validator openapi.json
# The generator only warns if it omits an operation.
openapi-python-client generate --path openapi.json --meta none --output-path generated --overwrite --fail-on-warning
openapi-typescript openapi.json --output schema.ts
tsc --strict --module nodenext --target es2022 --types node life.mts

exec {output}< <(exec "$REGENT_TEST_BINARY" dev --nodes 1 --http-port 0 --stale-after 30s)
pid=$!
trap 'kill "$pid"; wait "$pid"' EXIT
eval "$(grep --max-count 2 '^export ' <&"$output")"
timeout --foreground 3m python life.py
timeout --foreground 3m node life.mjs
