#!/usr/bin/env bash
# Checks the types of the console against the API, and runs its unit tests.
#
#   console/check.sh [PROGRAM]      PROGRAM is the `regent` whose API is used [default: target/debug/regent]
set -euo pipefail
program=$(realpath "${1:-$(dirname "$0")/../target/debug/regent}")
cd "$(dirname "$0")"

if ! cmp -s package-lock.json node_modules/.regent/installed-lock.json; then
  npm ci --ignore-scripts --no-audit --no-fund --prefer-offline
  mkdir -p node_modules/.regent
  cp package-lock.json node_modules/.regent/installed-lock.json
fi
"$program" internal openapi > node_modules/.regent/openapi.json
node_modules/.bin/openapi-typescript node_modules/.regent/openapi.json --output node_modules/.regent/schema.d.ts
# The generator needs the library of TypeScript 5. The current compiler is installed beside it, under another name.
npm run --silent check
node_modules/.bin/vitest run
