#!/usr/bin/env bash
# Builds the static binary for this machine's processor with profile-guided optimisation, and prints its path.
#
#   deploy/release/optimise.sh
#
# It compiles twice: first with counters, which train.sh fills, and then with their profile. Needs curl, and the llvm-profdata of
# Rust's LLVM.
set -euo pipefail
cd "$(dirname "$0")/../.."

llvm=$(rustc --version --verbose | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
if ! profdata=$(command -v "$(rustc --print target-libdir)/../bin/llvm-profdata" || command -v "llvm-profdata-$llvm"); then
  echo "llvm-profdata is missing; run \`rustup component add llvm-tools\`, or install Debian's package llvm-$llvm" >&2
  exit 1
fi

folder=$PWD/target/pgo
rm -rf "$folder"
mkdir -p "$folder"
counting=$(RUSTFLAGS="-C profile-generate=$folder/counts" deploy/image/build.sh --binary-only)
deploy/release/train.sh "$counting" >&2
"$profdata" merge --output "$folder/regent.profdata" "$folder/counts"
# The linker keeps hot and cold code apart, so that a node touches fewer pages of the program.
RUSTFLAGS="-C profile-use=$folder/regent.profdata -C link-arg=-Wl,-z,keep-text-section-prefix" deploy/image/build.sh --binary-only
