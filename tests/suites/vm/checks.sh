# Assertions and bounded waits.
# shellcheck shell=bash

# Timeout of one command or wait, in seconds. An emulated processor on a busy machine needs minutes to boot.
STEP_TIMEOUT=400

# Repeats a command until it succeeds, for at most $1 seconds. Then ends the case, and prints the last output.
within() {
  local deadline=$((SECONDS + $1)) output
  until output=$("${@:2}" 2>&1); do
    [ $SECONDS -lt $deadline ] || die "timed out after $1 s: ${*:2}: $output"
    sleep 2
  done
}

eventually() { within $STEP_TIMEOUT "$@"; }

# Succeeds if a command succeeds and prints $1.
prints() {
  local output
  output=$("${@:2}") || { echo "${*:2}: failed with status $?" >&2; return 1; }
  [ "$output" = "$1" ] || { echo "${*:2}: expected '$1', got '$output'" >&2; return 1; }
}

# Succeeds if a command exits with the status $1.
exits_with() {
  local status=0
  "${@:2}" || status=$?
  [ $status = "$1" ] || { echo "${*:2}: expected status $1, got $status" >&2; return 1; }
}
