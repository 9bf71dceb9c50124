#!/usr/bin/env bash
# Unpacks Docker and containerd of Debian 14 (forky) into DIR/bin, for REGENT_TEST_DOCKER_BIN of engine.sh. Installs nothing. They
# run with the `runc` and `docker-init` of the machine. Delete DIR to get newer versions.
#
#   tests/support/docker/download.sh DIR
set -euo pipefail

die() { echo "$*" >&2; exit 1; }
[ $# = 1 ] || die "usage: tests/support/docker/download.sh DIR"
dir=$(realpath -m "$1")
[ ! -e "$dir/complete" ] || exit 0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# apt downloads as this user.
[ "$(id -u)" != 0 ] || chown _apt "$work"
cd "$work"

# shellcheck disable=SC2016 # apt replaces the variable.
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
[ -n "$mirror" ] || die "apt knows no mirror of Debian; run: apt-get update"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg target=Packages] $mirror forky main" > sources.list
mkdir lists
apt=(apt-get -qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::State::Lists=$work/lists"
  -o "Dir::Cache=$work")
"${apt[@]}" update
"${apt[@]}" download {containerd,docker.io}/forky
for deb in *.deb; do dpkg-deb --extract "$deb" .; done
install -D -t "$dir/bin" usr/*bin/{containerd,containerd-shim-runc-v2,docker-proxy,dockerd}

version=$("$dir/bin/dockerd" --version)
[[ $version =~ version\ ([0-9]+) && ${BASH_REMATCH[1]} -ge 28 ]] || die "expected Docker 28 or later, got $version"
touch "$dir/complete"
