#!/usr/bin/env bash
# Builds the program for Windows, and runs its unit tests and cases.py under Wine.
#
#   tests/suites/windows/run.sh LINUX_BINARY
set -euo pipefail
linux=$(realpath -e "$1")
cd "$(dirname "$0")/../../.."

target=x86_64-pc-windows-gnu
export CARGO_TARGET_DIR=$PWD/target/windows CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=/usr/lib/wine/wine64
export WINEPREFIX=$CARGO_TARGET_DIR/wine WINEDEBUG=-all LC_ALL=C.UTF-8
options=(--locked --package regent-cli --target "$target" --profile dev)
cargo build "${options[@]}"

/usr/lib/wine/wine64 wineboot
x86_64-w64-mingw32-gcc -shared -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll" tests/suites/windows/random.c
cargo test "${options[@]}" --lib
/usr/lib/wine/wineserver --wait
# All processes and ports of the test end with its namespaces.
unshare --net --pid --mount-proc --kill-child \
  /usr/bin/python3 -Bu tests/suites/windows/cases.py "$linux" "$CARGO_TARGET_DIR/$target/debug/regent-remote.exe"
