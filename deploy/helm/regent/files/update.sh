#!/bin/sh
# Replaces the outdated pods of the StatefulSet $NAME. $PODS has their names.
#
# It evicts them, so the disruption budget decides: Kubernetes refuses unless all other pods are ready. A pod that is down itself
# can go, which repairs a bad setting. Each look starts from the cluster's state, so runs can overlap and repeat.
set -eu
account=/var/run/secrets/kubernetes.io/serviceaccount
namespace=$(cat $account/namespace)

main() {
  has_begun=
  shown=
  while :; do
    look
    [ -n "$waits_for" ] || break
    [ "$waits_for" = "$shown" ] || echo "waiting for $waits_for"
    shown=$waits_for
    sleep 2
  done
  echo "all nodes have the current settings"
}

# Evicts what may be evicted, and sets `waits_for` unless the update is complete.
look() {
  waits_for=Kubernetes
  # shellcheck disable=SC2153 # The Job sets the variable.
  if ! set=$(request "apis/apps/v1/namespaces/$namespace/statefulsets/$NAME"); then
    # Helm leaves this Job behind if the release is uninstalled.
    case $(field code "$set") in 401 | 404) echo "the release is gone" && exit 3 ;; esac
    waits_for="Kubernetes: $(message "$set")"
    return
  fi
  [ "$(field generation "$set")" = "$(field observedGeneration "$set")" ] || return 0
  revision=$(field updateRevision "$set")
  down=
  refusal=
  outdated=
  for name in $PODS; do
    pod=$(request "api/v1/namespaces/$namespace/pods/$name" 2> /dev/null) || pod=
    printf %s "$pod" | tr -d ' \n' | grep -q '"type":"Ready",[^}]*"status":"True"' || down="$down $name"
    [ -n "$pod" ] && [ "$(field controller-revision-hash "$pod")" = "$revision" ] && continue
    outdated="$outdated $name"
    [ -z "$pod" ] || evict "$name" "$pod"
  done
  waits_for=${down:+"these pods to be ready:$down"}
  case $down in ' '*' '*) waits_for="$waits_for. Delete those that need the current settings to start" ;; esac
  if [ -n "$outdated" ]; then
    has_begun=yes
    waits_for=${waits_for:-"the eviction of:$outdated$refusal"}
  elif [ -z "$has_begun" ]; then
    # Nothing has changed for the pods, as while a lost node is replaced.
    waits_for=
  fi
}

# evict NAME POD: the condition spares a successor of that pod.
evict() {
  [ -z "$(field deletionTimestamp "$2")" ] || return 0
  options="{\"preconditions\": {\"uid\": \"$(field uid "$2")\"}}"
  eviction="{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"$1\"}, \"deleteOptions\": $options}"
  if answer=$(request "api/v1/namespaces/$namespace/pods/$1/eviction" -H 'Content-Type: application/json' --data "$eviction" 2> /dev/null); then
    echo "replacing $1"
  else
    refusal=" ($(message "$answer"))"
  fi
}

# field NAME JSON: prints the first value of that name. The image has no jq, but `pretty` puts each value on a line.
field() { printf '%s\n' "$2" | sed -n "s/^ *\"$1\": \"\{0,1\}\([^\",{]\{1,\}\).*/\1/p" | head -n 1; }
message() { printf '%s\n' "$1" | sed -n 's/^  "message": "\(.*\)",$/\1/p' | tr -d '\134'; }

# request PATH [OPTIONS...]: the token reaches curl through its input, because other processes can read arguments.
request() {
  path=$1
  shift
  echo "Authorization: Bearer $(cat $account/token)" |
    curl --silent --show-error --fail-with-body --max-time 30 --cacert $account/ca.crt -H @- "$@" "https://kubernetes.default.svc/$path?pretty=true"
}

main
