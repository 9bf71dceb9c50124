#!/usr/bin/env bash
# Checks format and lints of Python, TypeScript, JavaScript, CSS, shell scripts and workflows. Installs its tools, and needs no
# build. Type checks and the checks of Go are in tests/types.sh and console/check.sh.
#
#   tests/lint.sh [--fix]      --fix first applies the format and the safe fixes
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ $# != 0 && $* != --fix ]]; then
  echo "usage: tests/lint.sh [--fix]" >&2
  exit 2
fi
tests/support/install.sh lints
tools=$PWD/target/tools/lints
PATH=$tools/venv/bin:$tools/conda/bin:$tools/node_modules/.bin:$PATH

if [ "${1-}" = --fix ]; then
  ruff check --fix-only
  ruff format
  biome check --write
fi
ruff format --check
ruff check
biome check --error-on-warnings
# These scripts are older than the check.
unchecked=(
  crates/cli/src/commands/ssh/session.sh crates/runtime-kubernetes/src/files.sh crates/runtime/src/open_files.sh
  crates/runtime-process/tests/process/{probes/layouts,suites/company}.sh tests/suites/{team,vm}/run.sh
  tests/support/{kubernetes/cluster,systemd/machine}.sh
)
git ls-files -z --cached --others --exclude-standard '*.sh' .ci deploy/release/deb/'p*' "${unchecked[@]/#/:!}" | xargs -0 shellcheck
# The suite `upgrade` needs it, and runs too rarely to notice a conflict.
git apply --check tests/suites/upgrade/next.patch
actionlint
zizmor --quiet --offline --strict-collection .github/workflows
