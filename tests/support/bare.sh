#!/usr/bin/env bash
# Runs a test program as on a newcomer's machine: without root, and with only the commands that every Linux system has.
#
#   cargo test --workspace --config "target.'cfg(unix)'.runner = '$PWD/tests/support/bare.sh'"
#
# CI uses it, so that a test which needs more fails unless it is ignored. Needs user and mount namespaces, and Debian.
set -euo pipefail

# The usual limit of open files, and a company's proxy, which cannot reach this machine.
ulimit -Sn 1024
export {http,https}_proxy=http://127.0.0.1:1 {HTTP,HTTPS}_PROXY=http://127.0.0.1:1
unset no_proxy NO_PROXY

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
mkdir "$work/bin"
mapfile -t commands < <(dpkg-query --listfiles coreutils dash grep sed | grep -E '^(/usr)?/bin/')
cp "${commands[@]}" /usr/bin/setsid "$work/bin"
cp /usr/bin/unshare "$work"

# The first namespace may mount. In the second one, the caller is a user without privileges, who still owns the same files.
# shellcheck disable=SC2016
PATH=/usr/bin unshare --user --map-root-user --mount sh -ec '
  for folder in /usr/local/bin /usr/local/sbin /usr/sbin /usr/bin; do mount --bind "$0/bin" $folder; done
  exec "$0/unshare" --user --map-user 1000 --map-group 1000 "$@"' "$work" "$@"
