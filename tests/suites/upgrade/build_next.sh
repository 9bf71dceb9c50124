#!/usr/bin/env bash
# Builds this tree with next.patch, as a stand-in for the next version. The program is target/upgrade/next/target/debug/regent.
set -euo pipefail
cd "$(dirname "$0")/../../.."

next=target/upgrade/next
rm -rf "$next.new"
mkdir -p "$next.new" "$next"
git ls-files -z --cached --others --exclude-standard | tar --null --files-from - --ignore-failed-read -c | tar -x -C "$next.new"
patch --quiet --no-backup-if-mismatch -p 1 -d "$next.new" < tests/suites/upgrade/next.patch
# Unchanged files keep their times, so that Cargo does not compile them again.
rsync --recursive --links --perms --checksum --delete --exclude /target --exclude node_modules "$next.new/" "$next"
rm -r "$next.new"
cd "$next"
cargo build --locked --target-dir target
