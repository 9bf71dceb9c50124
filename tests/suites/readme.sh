#!/usr/bin/env bash
# Follows "Five minutes with Regent" with the command lines of the README: tests/suites/readme.sh BINARY. Needs curl, jq and pgrep.
set -euo pipefail
binary=$(realpath "${1:?usage: readme.sh BINARY}")
tour=$(sed -n '/^## Five minutes/,/^## /p' "$(dirname "$0")/../../README.md")
work=$(mktemp -d)
cd "$work"
ln -s "$binary" regent
unset "${!REGENT_@}"
export PATH=$work:$PATH XDG_CONFIG_HOME=$work TMPDIR=$work no_proxy='*'
trap 'jobs -p | xargs -r kill 2>/dev/null || true; wait; rm -rf "$work"' EXIT
trap 'echo "failed in line $LINENO: $BASH_COMMAND" >&2; tail ./*.log >&2' ERR

# Prints the first command of the tour that contains a text, and records it as used.
line() { sed -n 's/ *# .*//; s/^    //p' <<< "$tour" | grep -F -- "$1" | sed -n 1p | tee -a used; }
step() { local command && command=$(line "$1") && eval "$command"; }
prints() { "${@:2}" | grep -E -- "$1" > /dev/null; }
await() {
  local deadline=$((SECONDS + 120))
  until "$@"; do ((SECONDS < deadline)) && sleep 0.2 || return; done
}
field() { step 'session get' | sed -n "s/^ *$1: //p" | grep .; }
leader() { step 'cluster status' | awk '$1 ~ /^[0-9]+$/ && / leader / { print $1 }' | grep .; }
differs() { local value && value=$("${@:2}") && [ "$value" != "$1" ]; }
page() { curl -fsSL --max-time 10 --cookie cookies --cookie-jar cookies --output page.html --write-out '%{url_effective}' "$1"; }

eval "exec $(grep -o 'regent dev --agents [0-9]*' <<< "$tour") --http-port 0" > dev.log 2>&1 &
dev=$!
await grep -qs '^# web console: http' dev.log
eval "$(grep '^export ' dev.log)"

step 'session create'
url=$(page "$(step 'session open')")
step 'echo hello'
step 'home snapshot'
for word in Address CPU Memory EVENT; do await prints "$word" step 'session describe'; done

program=$(field pid) agent=$(field agentId) node=$(leader)
# Other clusters may run on this machine.
kill -9 "$(step pgrep | grep -F "$work" | grep -- "--node-id $node " | cut -d ' ' -f 1)"
await differs "$node" leader
[ "$(field pid)" = "$program" ]

kill -9 "$program"
await differs "$program" field pid
await prints http page "$url"
program=$(field pid)
kill -9 "$(sed -n "s/.*agent $agent has pid //p" dev.log)"
await differs "$agent" field agentId
await prints '^hello$' step 'cat note.txt'
await prints http page "$url"
kill -0 "$program"

eval "exec $(line 'lease hold')" &
first=$!
await prints nightly-report regent lease list
eval "exec $(line 'lease hold')" &
waiting() { regent lease get nightly-report -o json | jq '.candidates | length'; }
await prints 1 waiting
kill "$first"
await prints 0 waiting
kill $! && { wait $! || true; }

step 'install -D'
step 'agent register'
step 'agent serve' 2> agents.log
[ "$(step 'command send' | grep -cE '^web-[123] +completed ')" = 3 ]
jobs -rp | grep -vx "$dev" | xargs kill

prints '"name":"web"' step curl
diff <(sed -n 's/ *# .*//; s/^    //p' <<< "$tour" | grep -vE '^(alias|kill) ' | sort -u) <(sort -u used)
kill "$dev" && wait "$dev"
