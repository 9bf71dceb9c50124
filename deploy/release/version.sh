#!/usr/bin/env bash
# Prints the version of Cargo.toml, and fails if another file or the tag of a release has a different one.
#
#   deploy/release/version.sh [TAG]
set -euo pipefail
cd "$(dirname "$0")/../.."

die() { echo "$*" >&2; exit 1; }

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
# Cargo, dpkg and pip each spell and order suffixes such as -rc.1 differently.
[[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] || die "Cargo.toml has the version '$version'; releases need MAJOR.MINOR.PATCH"

# Compares the version with the field of a file, which is the first line that starts with this pattern.
check() {
  local found
  found=$(grep -m 1 "^$2" "$1" | sed "s/^$2//" | tr -d '", ') || die "$1 has no line that starts with '$2'"
  [ "$found" = "$version" ] || die "$1 has the version $found; change it to $version, as in Cargo.toml"
}
check deploy/helm/regent/Chart.yaml 'version:'
check deploy/helm/regent/Chart.yaml 'appVersion:'
check clients/python/pyproject.toml 'version ='
check console/package.json '  "version":'

if grep -rnoE '\bregent:[0-9]+\.[0-9]+\.[0-9]+' deploy | grep -v ":regent:$version\$" >&2; then
  die "these files name the image of another version; change it to regent:$version"
fi

if [ $# != 0 ]; then
  [ "$1" = "v$version" ] || die "the tag is $1, but Cargo.toml has the version $version; tag this commit as v$version"
  grep -qF "## [$version]" CHANGELOG.md || die "CHANGELOG.md has no section '## [$version]'; rename '## [Unreleased]'"
fi
echo "$version"
