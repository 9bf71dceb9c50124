#!/usr/bin/env bash
# Builds the version from which the upgrade tests start, and prints the folder of its sources and its `target`.
#
#   tests/suites/upgrade/build_former.sh [FLAGS OF cargo build]
#
# REGENT_TEST_FORMER selects another revision of git.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# The last release. After each release, put its commit here.
former=3f4b2d960aefc801f3d161dd3e7d138d897ba7c1

commit=$(git rev-parse --verify "${REGENT_TEST_FORMER:-$former}^{commit}")
tree=$PWD/target/upgrade/$commit
[ -d "$tree" ] || git clone --quiet --shared --no-checkout . "$tree"
cd "$tree"
git checkout --quiet --force --detach "$commit"
cargo build --locked --target-dir target "$@" >&2
echo "$tree"
