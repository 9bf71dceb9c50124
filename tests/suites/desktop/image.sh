#!/usr/bin/env bash
# Builds deploy/templates/Containerfile into DIR/images.tar, unless that is up to date. Requires root.
# One image serves both templates, which saves minutes. Its base comes from Debian's packages, so no registry is needed.
#
#   tests/suites/desktop/image.sh DIR
set -euo pipefail
dir=$(realpath "$1")
cd "$(dirname "$0")/../../../deploy/templates"
PATH=/usr/sbin:/usr/bin
names=(browser workspace)
sources=$(sha256sum Containerfile ./*.js ./*.sh locks/*.txt)
[ "$sources" != "$(cat "$dir/images.sources" 2> /dev/null)" ] || exit 0

work=$(mktemp -d -t regent-image.XXXXXX)
export DOCKER_HOST=unix://$work/docker.sock
# The build downloads packages, so this engine uses the machine's network, and leaves its firewall alone.
unshare --mount dockerd --host "$DOCKER_HOST" --data-root "$work/data" --exec-root "$work/exec" --pidfile "$work/pid" \
  --bridge none --iptables=false --ip6tables=false --ip-forward=false 2> "$dir/dockerd.log" &
trap 'kill $!; wait; rm -rf "$work"' EXIT
timeout 120 sh -c 'until docker version > /dev/null 2>&1; do sleep 0.2; done'

if [ ! -e "$dir/debian.tar" ]; then
  mmdebstrap --variant=minbase --dpkgopt=force-unsafe-io trixie "$work/debian.tar"
  # The build trusts the same certificates as this machine.
  tar -r -f "$work/debian.tar" -C / ./usr/local/share/ca-certificates
  mv "$work/debian.tar" "$dir"
fi
docker import "$dir/debian.tar" debian
docker build --network host --build-arg BASE=debian --build-arg "TEMPLATE=${names[*]}" "${names[@]/#/--tag=localhost/regent/}" \
  --file Containerfile .
docker save --output "$dir/images.tar" "${names[@]/#/localhost/regent/}"
echo "$sources" > "$dir/images.sources"
