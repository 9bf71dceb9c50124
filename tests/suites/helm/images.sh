#!/usr/bin/env bash
# Writes the images of the suite `helm` to DIR/images.tar. Needs root and REGENT_TEST_BINARY; REGENT_TEST_FORMER_BINARY sets the old one.
#
#   tests/suites/helm/images.sh DIR
set -euo pipefail
cd "$(dirname "$0")/../../.."
umask 022
dir=$1

coproc engine { tests/support/docker/engine.sh "$dir/docker"; }
# The engine ends when its standard input is closed.
# shellcheck disable=SC2034 # The trap uses it.
input=${engine[1]}
trap 'exec {input}>&-; wait' EXIT
read -r DOCKER_HOST <&"${engine[0]}"
export DOCKER_HOST DOCKER=/usr/bin/docker

deploy/image/build.sh --tag regent:old --program "${REGENT_TEST_FORMER_BINARY:-$REGENT_TEST_BINARY}" > /dev/null
deploy/image/build.sh --tag regent:new --program "$REGENT_TEST_BINARY" > /dev/null

# The test cluster reaches no registry. Debian's busybox and curl stand in for the images of the notes and of the Jobs.
$DOCKER tag regent-test:1 busybox:1.37
root=$dir/curl
mapfile -t libraries < <(ldd /usr/bin/curl | grep -o '/[^ ]*')
for file in /usr/bin/curl "${libraries[@]}"; do
  install -D "$file" "$root/files$file"
done
printf 'FROM regent-test:1\nCOPY files/ /\n' > "$root/Dockerfile"
$DOCKER build --quiet --tag regent-test-curl:1 "$root" > /dev/null

$DOCKER save --output "$dir/images.tar" regent:old regent:new busybox:1.37 regent-test-curl:1
