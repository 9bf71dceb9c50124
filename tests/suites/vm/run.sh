#!/usr/bin/env bash
# Tests the deb and the shipped units on Debian 13 in qemu. Unlike the other suites, this one brings its own kernel, cgroup v2 and
# AppArmor, and can reboot. `tests/suites/run.sh vm` installs the tools and calls this script. Requires root on amd64.
#
#   tests/suites/vm/run.sh REGENT [CASE...]
#
# A case is the name of a file in cases/, such as `reboot`. The default is all of them. Logs remain in target/vm/logs.
#
# `regent init` gives the guest a node with a store, and the agent `sandbox`. `regent join` adds the agent `docker`. The command line
# runs outside, where it is faster. A network namespace contains both sides, so addresses and ports are fixed.
# shellcheck source-path=SCRIPTDIR
set -euo pipefail
shopt -s inherit_errexit
umask 022

die() { echo "$*" >&2; exit 1; }
[ $# != 0 ] || die "usage: tests/suites/vm/run.sh REGENT [CASE...]"
[ "$(id -u) $(uname -m)" = '0 x86_64' ] || die "this suite requires root on amd64"
binary=$(realpath "$1")
shift
[ $# != 0 ] || set -- sessions secrets limits exclusive retry upgrade firewall reboot power_cut podman
cd "$(dirname "$0")/../../.."
suite=$PWD/tests/suites/vm
debian=$PWD/target/vm/debian
logs=$PWD/target/vm/logs

source "$suite/checks.sh"
source "$suite/cluster.sh"
source "$suite/disk.sh"
source "$suite/machine.sh"

main() {
  local name failed=()
  for name; do [ -e "$suite/cases/$name.sh" ] || die "unknown case $name; see $suite/cases"; done
  if [ -z "${REGENT_TEST_OWN_NETWORK-}" ]; then
    download_debian
    REGENT_TEST_OWN_NETWORK=1 exec unshare --net "$suite/run.sh" "$binary" "$@"
  fi
  work=$(mktemp -d -t regent-vm.XXXXXX)
  trap finish EXIT
  rm -rf "$logs"
  mkdir "$logs"
  make_disk
  make_network
  choose_accelerator
  boot
  set_up_cluster
  echo "the cluster is ready after $SECONDS s"
  for name; do run_case "$name"; done
  [ ${#failed[@]} = 0 ] || die "failed cases: ${failed[*]}; see $logs"
}

# Runs a case and deletes its sessions. Adds it to `failed` if it fails.
run_case() {
  local start=$SECONDS result=passed
  echo "-- $1"
  # In the background, because bash ignores `set -e` in a command whose status is tested.
  (
    set -E
    trap '[ $BASH_SUBSHELL != 1 ] || echo "${BASH_SOURCE[0]##*/}:$LINENO: failed: $BASH_COMMAND" >&2' ERR
    # shellcheck source=/dev/null
    source "$suite/cases/$1.sh"
  ) &
  if ! wait $!; then
    result=FAILED
    failed+=("$1")
    regent session list || true
  fi
  echo "-- $1 $result after $((SECONDS - start)) s"
  delete_sessions
}

finish() {
  if is_powered; then
    guest journalctl --no-pager > "$logs/journal" || true
    cut_power
  fi
  jobs -p | xargs -r kill 2> /dev/null || true
  rm -rf "$work"
}

main "$@"
