#!/usr/bin/env bash
# Runs suites one after the other, and prints a table of their results. Fails unless all have passed.
#
#   tests/suites/run.sh [NAME...]               run these suites [default: all]
#   tests/suites/run.sh --continue [NAME...]    skip those that have already passed or failed
#   tests/suites/run.sh --list                  print the names of all suites
#
# docs/internals/testing.md describes the suites and the results, and suite.sh has their commands. Each run of a suite leaves
# a log in target/suites/HASH, and appends its row of the table to the file `results` there.
set -euo pipefail
cd "$(dirname "$0")/../.."

# Seconds for an interrupted suite to remove its machines and mounts.
cleanup_timeout=60

main() {
  local continues=false name
  case ${1-} in
    --list) names; return ;;
    --continue) continues=true; shift ;;
  esac
  for name; do grep -qxF -- "$name" <(names) || usage; done
  selected=("$@")
  [ $# != 0 ] || mapfile -t selected < <(names)

  inputs=$(hash_inputs)
  folder=target/suites/$inputs
  mkdir -p "$folder"
  touch "$folder/results"
  trap interrupt HUP INT TERM
  for name in "${selected[@]}"; do
    if $continues && [[ $(last_row "$name") =~ \ (passed|FAILED|FLAKY)\  ]]; then continue; fi
    run "$name"
  done
  print_table
}

names() { tests/suites/suite.sh --list; }

usage() {
  sed -n '/^#   tests/s/^#   /usage: /p' tests/suites/run.sh >&2
  echo "suites: $(names | xargs)" >&2
  exit 2
}

# Prints a hash of the source tree, the variables REGENT_TEST_*, and the prebuilt files that they name.
hash_inputs() {
  {
    # The suite `console` rewrites its screenshots. Git also lists deleted files, which sha256sum cannot read.
    git ls-files -z --cached --others --exclude-standard ':!docs/images/console-*.png' | LC_ALL=C sort -z |
      { xargs -0 sha256sum 2> /dev/null || true; } || exit
    env | sed -n '/^REGENT_TEST_/p' | LC_ALL=C sort
    for path in "${REGENT_TEST_BINARY-}" "${REGENT_TEST_NEXT_BINARY-}" "${REGENT_TEST_PACKAGES-}"; do
      [ -z "$path" ] || find -L "$path" -type f -exec cksum {} + || exit
    done
  } | sha256sum | cut -c 1-12
}

run() {
  local name=$1 start=$SECONDS attempt=1 log result
  while [ -e "$folder/$name.$attempt.log" ]; do attempt=$((attempt + 1)); done
  log=$folder/$name.$attempt.log
  echo "== suite $name"
  echo "$name UNFINISHED 0 $log" >> "$folder/results"
  if ! logged "$log" tests/support/install.sh "$name"; then
    result=NO_TOOLS
  elif ! logged "$log" tests/suites/suite.sh "$name"; then
    result=FAILED
  elif [ "$(hash_inputs)" != "$inputs" ]; then
    result=STALE
  elif grep -q "^$name FAILED " "$folder/results"; then
    result=FLAKY
  else
    result=passed
  fi
  echo "$name $result $((SECONDS - start)) $log" >> "$folder/results"
}

# Runs a command in its own process group, appends its output to a log, and shows it. Unlike `tee`, this does not wait for
# processes that a failed suite leaves behind.
logged() {
  local log=$1 size status=0
  shift
  touch "$log"
  size=$(wc -c < "$log")
  set -m
  env --default-signal=INT "$@" < /dev/null >> "$log" 2>&1 &
  group=$!
  set +m
  tail --bytes "+$((size + 1))" --follow --sleep-interval 0.1 --pid "$group" "$log" &
  wait "$group" || status=$?
  group=
  wait
  return "$status"
}

# Ends the running suite, which stays unfinished.
interrupt() {
  trap '' HUP INT TERM
  if [ -n "${group-}" ] && kill -INT -- "-$group"; then
    timeout "$cleanup_timeout" tail --follow --pid "$group" /dev/null > /dev/null || true
    kill -KILL -- "-$group" 2> /dev/null || true
  fi
  print_table || true
  echo "interrupted; to run the rest, repeat the command with --continue before the names" >&2
  exit 130
}

last_row() { grep "^$1 " "$folder/results" | tail -n 1 || echo "$1 UNFINISHED 0 -"; }

print_table() {
  local name result seconds log status=0
  printf '\n%-12s %-10s %7s  %s\n' suite result time log
  for name in "${selected[@]}"; do
    read -r _ result seconds log <<< "$(last_row "$name")"
    printf '%-12s %-10s %4d:%02d  %s\n' "$name" "$result" $((seconds / 60)) $((seconds % 60)) "$log"
    [ "$result" = passed ] || status=1
  done
  return "$status"
}

main "$@"
