#!/usr/bin/env bash
# Makes the files of a release from the debug build of a source tree, and prints their folder. Needs root.
#
#   tests/suites/upgrade/package.sh TREE
set -euo pipefail
tree=$(realpath "$1")
# Not below target, because the paths of Docker's sockets must be short.
work=$(mktemp -d)

coproc engine { "$(dirname "$0")/../../support/docker/engine.sh" "$work/docker"; }
# The engine ends when its standard input is closed.
# shellcheck disable=SC2034 # The trap uses it.
input=${engine[1]}
trap 'exec {input}>&-; wait; rm -rf "$work"' EXIT
read -r DOCKER_HOST <&"${engine[0]}"
export DOCKER_HOST DOCKER=/usr/bin/docker

packages=$tree/target/debug/packages
rm -rf "$packages"
"$tree/deploy/release/package.sh" "$packages" "$tree/target/debug/regent" >&2
echo "$packages"
