#!/usr/bin/env bash
# Gives a program the work of a real cluster, for the profile of optimise.sh. Needs no root.
#
#   deploy/release/train.sh REGENT
#
# The load of the benchmarks does not belong here: their figures would then flatter the release.
# Code that does not run here is optimised for size. A process writes its counters only at its exit, so none is killed.
set -euo pipefail
regent=$(realpath "$1")
repository=$(realpath "$(dirname "$0")/../..")
work=$(mktemp -d)
host=127.$((RANDOM % 250 + 1)).$((RANDOM % 250)).1
sessions=8
workers=4
nodes=()

main() {
  cd "$work"
  trap finish EXIT
  unset "${!REGENT_@}"
  start_cluster
  run_sessions
  run_fleet
  send_requests
  for id in 1 2 3; do
    kill "${nodes[id]}"
    wait "${nodes[id]}"
    start_node "$id"
    send_requests
  done
  for n in $(seq $sessions); do "$regent" session delete "s$n" --wait; done > /dev/null
}

start_cluster() {
  umask 077
  "$regent" ca --out . > /dev/null
  od -An -N32 -tx1 /dev/urandom | tr -d ' \n' > token
  export REGENT_URL=https://$host:8001,https://$host:8002,https://$host:8003 REGENT_CA_FILE=ca.pem NO_PROXY='*' no_proxy='*'
  REGENT_TOKEN=$(cat token)
  export REGENT_TOKEN
  for id in 1 2 3; do start_node "$id"; done
  "$regent" agent run --agent-id trainer --servers "$REGENT_URL" --ca-file ca.pem --join-token-file token --data agent \
    --isolation none --lifeline "$$:$(cut -d ' ' -f 22 /proc/$$/stat)" 2> agent.log &
}

start_node() {
  "$regent" server --node-id "$1" --data "node-$1" --http "$host:800$1" --peer "$host:700$1" --home-store "store-$1" \
    --members "1=$host:7001,2=$host:7002,3=$host:7003" --bootstrap-token-file token --tls-ca ca.pem --tls-ca-key ca.key \
    2>> "node-$1.log" &
  nodes[$1]=$!
}

# Starts sessions, fills and saves their homes, restores them, and reads a page.
run_sessions() {
  # shellcheck disable=SC2016 # The inner shell expands the variable.
  timeout 60 sh -c 'until "$0" agent get trainer; do sleep 0.2; done' "$regent" &> /dev/null
  "$regent" template apply -f - <<< '{metadata: {name: saved}, spec: {command: [sleep, "1000"], onHostLost: restore}}'
  for n in $(seq $sessions); do
    "$regent" session create saved --name "s$n" --home "h$n" --cpu 10m --disk 100Mi --queue --wait
    "$regent" session cp "$repository/crates" "s$n:sources"
    "$regent" session exec "s$n" -- sh -c 'head -c 5000000 /dev/urandom | tee data'
    "$regent" home snapshot "h$n" first
    "$regent" session exec "s$n" -- rm -r sources/server
    "$regent" home snapshot "h$n" second
    "$regent" session hibernate "s$n" --wait
    "$regent" home revert "h$n" first
    "$regent" session wake "s$n" --wait
    "$regent" lease hold "job-$n" -- true
    "$regent" cluster status || true
  done > /dev/null
  "$regent" session create demo --name web --wait > /dev/null
  "$regent" session port-forward web --address "$host" 9000:8080 &> /dev/null &
  curl --no-progress-meter --fail --retry 30 --retry-all-errors --retry-delay 1 "$host:9000/#[1-500]" > /dev/null
  "$regent" cluster backup backup > /dev/null
}

# Starts workers with an action, a reader of events, and a queue of sessions.
run_fleet() {
  install -D /dev/stdin actions/count <<< $'#!/bin/sh\nexec wc -c'
  for n in $(seq $workers); do
    "$regent" agent register "worker-$n" --label role=worker
    "$regent" agent serve "worker-$n" --actions actions 2> "worker-$n.log" &
  done > /dev/null
  "$regent" events &> /dev/null &
  "$regent" template apply -f - <<< '{metadata: {name: job}, spec: {command: ["true"]}}'
  repeat 150 api/v1/sessions --data '{"template": "job", "placement": {"region": "later"}, "whenFull": "queue"}'
}

# Sends the everyday requests to all nodes, over TLS.
send_requests() {
  repeat 1 readyz
  repeat 100 "api/v1/sessions/s[1-$sessions]"
  repeat 100 "api/v1/sessions/s[1-$sessions]" --request PATCH --data "{\"tags\": [\"$RANDOM\"]}"
  repeat 100 api/v1/agents/trainer/commands?wait=30s --data '{"action": "unknown"}'
  repeat 10 "api/v1/agents/worker-[1-$workers]/commands?wait=30s" --data '{"action": "count", "payload": {"words": ["a", "b"]}}'
  repeat 3 api/v1/rollouts --data '{"labels": {"role": "worker"}, "action": "count"}'
  # Most candidates find the lease taken.
  repeat 10 'api/v1/leases/job-[1-20]/acquire' --data "{\"holder\": \"$RANDOM\", \"ttlMs\": 2000}" --no-fail
  repeat 20 'api/v1/{sessions,agents,commands,homes,leases,cluster}'
  repeat 20 metrics
}

# repeat TIMES PATH CURL_OPTION...
repeat() {
  # Curl repeats a request for each number of the fragment.
  curl --no-progress-meter --fail --retry 30 --retry-all-errors --retry-delay 1 --parallel --parallel-max 16 --cacert ca.pem \
    --header "Authorization: Bearer $REGENT_TOKEN" --header 'Content-Type: application/json' \
    "https://$host:800[1-3]/$2#[1-$1]" "${@:3}" > /dev/null
}

finish() {
  local status=$?
  jobs -p | xargs -r kill
  wait
  if [ $status = 0 ]; then rm -rf "$work"; else echo "the training has failed; its logs are in $work" >&2; fi
}

main
