#!/usr/bin/env bash
# Operates the Helm chart on the test cluster, from install to uninstall. All cases use the release of the first.
#
#   tests/support/kubernetes/cluster.sh run -- tests/suites/helm/cases.sh DIR [CASE...]
#
# A CASE is a function below, or the path of a program that uses the release.
# DIR contains the result of tests/suites/helm/images.sh. Needs helm, coredns and REGENT_TEST_BINARY.
# shellcheck disable=SC2329 # Cases are called by their names.
set -euo pipefail
shopt -s inherit_errexit
root=$(cd "$(dirname "$0")/../../.." && pwd)
cd "$1"
shift

# Not the default names, so that a fixed name in a template fails.
namespace=team
name=demo-regent
sessions=team-demo-regent-sessions
# Deadline of each wait, in seconds.
patience=300

main() {
  [ $# != 0 ] || set -- records_contain_no_secret upgrade_keeps_writes_and_secrets lost_pod_keeps_writes \
    update_waits_for_a_lost_node bad_update_takes_one_node_and_is_repaired former_chart_is_upgraded home_returns_from_a_bucket \
    sessions_are_confined number_of_nodes_cannot_change backups_reach_another_volume nodes_use_new_keys_and_names \
    second_release_uses_existing_secrets plain_manifests_keep_their_secrets reinstall_keeps_the_cluster \
    new_agent_id_gets_a_token each_node_is_replaced_alone uninstall_keeps_only_data
  first_tag=new
  [[ $* != *upgrade_keeps_writes_and_secrets* ]] || first_tag=old
  prepare
  local case
  for case in install_leads_to_a_session "$@"; do
    echo "== $case ($SECONDS s)"
    "$case"
  done
  echo "== passed ($SECONDS s)"
}

install_leads_to_a_session() {
  chart install demo --create-namespace --set "image.tag=$first_tag"
  # Runs the commands of the notes. They use a fixed port and leave a process behind, so they get namespaces.
  helm get notes demo | sed -n 's/^    //p' > notes.sh
  timeout "$patience" nsenter --target "$INIT" --net unshare --pid --fork --kill-child bash -e notes.sh > notes.out
  grep -x 'hello from a pod' notes.out
  session_pod=$(uids --namespace "$sessions" pods)
  [ -n "$session_pod" ] || fail "the session has no pod"
  connect "$name" "$name-cluster"
  # The proxy recognises tokens by this prefix, and removes them from requests to sessions.
  equal "${REGENT_TOKEN:0:7}" regent_

  REGENT_TOKEN=$(secret "$name-agent-token" k8s.token) refuses forbidden regent token create --user admin
  # Scrapes with the settings of the ServiceMonitor.
  curl -fsS -m 60 --cacert "$REGENT_CA_FILE" --resolve "peer.regent.internal:8000:$address" \
    https://peer.regent.internal:8000/metrics | grep '^regent_ready '
  # Sends what an ingress controller would send: the public host name, over TLS that the Secret of the Ingress verifies.
  secret "$name-ingress-ca" ca.crt > ingress-ca.pem
  equal "$(kubectl get ingress "$name" -o jsonpath='{.spec.rules[*].host}')" 'regent.example.org *.apps.example.org'
  curl -sS -m 60 --cacert ingress-ca.pem --resolve "peer.regent.internal:8000:$address" -D headers -o /dev/null \
    -H 'Host: first.apps.example.org' -H 'Accept: text/html' https://peer.regent.internal:8000/
  grep -i '^location: https://regent.example.org/' headers || fail "no redirect to the console: $(cat headers)"
}

records_contain_no_secret() {
  secret sh.helm.release.v1.demo.v1 release | base64 -d | gunzip > record.json
  secrets | cut -d ' ' -f 2 | jq -r '.[]' > encoded
  equal "$(grep -cF -f encoded -e 'PRIVATE KEY' -e "$REGENT_TOKEN" record.json)" 0
}

# Starts from the former version. A disruption budget holds the last node back.
upgrade_keeps_writes_and_secrets() {
  local before holder token work
  before=$(secrets)
  limit=$((4 * patience)) regent lease hold job --ttl 60s -- sh -c 'until [ -e upgraded ]; do sleep 1; done' &
  holder=$!
  token=$(eventually regent lease get job -o json | jq -e .token)
  # shellcheck disable=SC2016 # The inner shell expands the arguments.
  unshare --mount bash -c 'mount --bind "$0" /etc/hosts && exec "$@"' "$hosts" \
    "$root/target/tools/python/venv/bin/python" -B "$root/tests/suites/upgrade/former_work.py" "$PWD" shell &
  work=$!
  eventually test -e ready

  kubectl create poddisruptionbudget hold --selector "statefulset.kubernetes.io/pod-name=$name-0" --min-available 1
  under_load roll_out new old new new
  eventually refuses 'an older version or are down: node 1' use_new_level
  under_load roll_out old old old old
  kubectl delete poddisruptionbudget hold
  touch hold
  eventually test -e holding
  under_load roll_out new new new new
  eventually use_new_level > /dev/null
  equal "$(secrets)" "$before"
  equal "$(eventually regent lease get job -o json | jq .token)" "$token"
  touch upgraded
  wait "$holder"
  wait "$work"
  eventually session_survived

  regent secret set key <<< hunter2 > /dev/null
  regent session create shell --name keyed --secret KEY=key --wait > /dev/null
  # shellcheck disable=SC2016 # The session expands the variable.
  equal "$(regent session exec keyed -- sh -c 'echo $KEY')" hunter2
  equal "$(kubectl --namespace "$sessions" get pods,configmaps,events -o yaml | grep -c hunter2)" 0
  regent session delete keyed --wait > /dev/null
}

use_new_level() { regent cluster default-quota --sessions 1000; }

# roll_out TAG TAG-OF-EACH-NODE...
roll_out() {
  if [ "$1" = "$2" ]; then chart upgrade demo --set "image.tag=$1"; else begin_upgrade --set "image.tag=$1"; fi
  eventually nodes_have '{..spec.containers[*].image}' "regent:$2 regent:$3 regent:$4"
  eventually budget_allows_an_eviction
}

# Regression: the last pod was replaced while the first one was down.
update_waits_for_a_lost_node() {
  local before data
  before=$(uids pod "$name-1" "$name-2")
  # A node refuses to start if others can read its data.
  data=$(kubectl get pv "$(kubectl get pvc "data-$name-0" -o jsonpath='{.spec.volumeName}')" -o jsonpath='{.spec.local.path}')/node
  chmod o+rx "$data"
  kubectl delete pod "$name-0"
  eventually has_restarted "$name-0"

  under_load await_stalled_update "$name-0" --set nodes.podLabels.step=lost
  equal "$(uids pod "$name-1" "$name-2")" "$before"
  chmod o-rx "$data"
  kubectl delete pod "$name-0"
  under_load eventually nodes_have '{..labels.step}' 'lost lost lost'
  eventually budget_allows_an_eviction
}

bad_update_takes_one_node_and_is_repaired() {
  local before
  before=$(uids pod "$name-0" "$name-1")
  under_load await_stalled_update "$name-2" --set 'nodes.extraArgs={--no-such-flag}'
  under_load helm rollback demo --wait --timeout "${patience}s"
  equal "$(uids pod "$name-0" "$name-1")" "$before"
  is_ready "$name-2"
}

# Follows the upgrade step of the changelog.
former_chart_is_upgraded() {
  local before values=(--values "$root/tests/suites/helm/values.yaml" --values machine.yaml --wait --timeout "${patience}s")
  values+=(--set 'nodes.replicas=1,agent.enabled=false,ingress.enabled=false,nodes.env=null')
  git -C "$root" archive "$(sed -n 's/^former=//p' "$root/tests/suites/upgrade/build_former.sh")" deploy | tar -x
  helm install former deploy/helm/regent "${values[@]}" --set image.tag=old > /dev/null
  before=$(uids pods -l app.kubernetes.io/name=former-regent)
  refuses 'delete statefulset former-regent --cascade=orphan' helm upgrade former "$root/deploy/helm/regent" "${values[@]}"
  kubectl delete statefulset former-regent --cascade=orphan
  helm upgrade former "$root/deploy/helm/regent" "${values[@]}" > /dev/null
  [ "$(uids pods -l app.kubernetes.io/name=former-regent)" != "$before" ] || fail "the node was not replaced"
  is_ready former-regent-0
  helm uninstall former > /dev/null
  kubectl delete pvc,secret,configmap -l app.kubernetes.io/name=former-regent --timeout "${patience}s"
}

# await_stalled_update POD OPTIONS...: changes the values, and waits until the successor of this pod has failed.
await_stalled_update() {
  begin_upgrade "${@:2}"
  eventually is_current "$1"
  eventually has_restarted "$1"
  kubectl logs -l "app.kubernetes.io/name=$name-update" --ignore-errors | grep "waiting for these pods to be ready: $1$"
}

# Starts an upgrade that cannot complete. Its Job goes on.
begin_upgrade() { refuses 'post-upgrade hooks failed' helm upgrade demo "$root/deploy/helm/regent" --reuse-values --timeout 30s "$@"; }
nodes_have() { equal "$(kubectl get pods -l "app.kubernetes.io/name=$name" -o "jsonpath=$1")" "$2"; }
has_restarted() { [ "$(kubectl get pod "$1" -o jsonpath='{..restartCount}')" -ge 1 ]; }
is_current() {
  equal "$(kubectl get pod "$1" -o jsonpath='{..labels.controller-revision-hash}')" "$(kubectl get statefulset "$name" -o jsonpath='{..updateRevision}')"
}

# Pods have no saves, so the agents run on this machine.
home_returns_from_a_bucket() (
  trap 'jobs -p | xargs -r kill; wait' EXIT
  "$root/tests/support/garage.sh" garage "$HOST_ADDRESS:3900" "$HOST_ADDRESS:3901" > garage.log 2>&1 &
  eventually test -e garage/bucket.env
  kubectl create secret generic bucket --from-env-file garage/bucket.env
  chart install bucket --set agent.enabled=false,ingress.enabled=false,nodes.homeStore=s3://homes,nodes.envSecret=bucket,nodes.env=null
  connect bucket-regent bucket-regent-cluster
  echo '{"metadata": {"name": "idle"}, "spec": {"command": ["sleep", "1000"]}}' > idle.json
  eventually regent template apply -f idle.json
  start_agent first
  regent session create idle --name writer --home work --queue --wait > /dev/null
  regent session exec writer -- sh -c 'echo kept > ~/note'
  regent home snapshot work first
  regent session delete writer --wait > /dev/null
  kill -KILL $!
  rm -rf agent-first
  eventually regent agent lost first

  start_agent second
  regent session create idle --name reader --home work --queue --wait > /dev/null
  equal "$(regent session exec reader -- sh -c 'cat ~/note')" kept
  regent session delete reader --wait > /dev/null
  helm uninstall bucket > /dev/null
  kubectl delete secret bucket
  kubectl delete pvc,secret,configmap -l app.kubernetes.io/name=bucket-regent --timeout "${patience}s"
)

start_agent() {
  (umask 077; regent agent token "$1" > "$1.token")
  # shellcheck disable=SC2016 # The inner shell expands the arguments.
  env -u REGENT_TOKEN -u REGENT_URL unshare --mount bash -c 'mount --bind "$0" /etc/hosts && exec regent "$@"' "$hosts" \
    agent run --agent-id "$1" --data "$PWD/agent-$1" --servers "$REGENT_URL" --token-file "$1.token" --isolation none > "$1.log" 2>&1 &
}

lost_pod_keeps_writes() {
  under_load kill_leader
  session_survived
}

kill_leader() {
  local pod container
  pod=$name-$(($(eventually regent cluster status -o json | jq -e .leader) - 1))
  container=$(kubectl get pod "$pod" -o jsonpath='{.status.containerStatuses[0].containerID}')
  # Deleting the pod alone would let the node stop gracefully.
  ctr --namespace k8s.io tasks kill --signal KILL "${container#containerd://}"
  kubectl delete pod "$pod"
  eventually is_ready "$pod"
}

sessions_are_confined() {
  equal "$(kubectl --namespace "$sessions" get pods -o jsonpath='{..spec.containers[*].resources.limits.ephemeral-storage}')" 10Gi
  refuses 'exceeded quota' kubectl --namespace "$sessions" create service nodeport open --tcp 80
  refuses 'maximum storage usage per PersistentVolumeClaim is 100Gi' regent session create shell --disk 1Ti --wait
  equal "$(kubectl --namespace "$sessions" get pods -o jsonpath='{..spec.imagePullSecrets[*].name}')" registry
  # The test cluster enforces no network policies. The default one of the API excludes pods by this label.
  equal "$(uids --all-namespaces pods -l regent.dev/session)" "$session_pod"
}

number_of_nodes_cannot_change() {
  refuses 'nodes.replicas cannot change' chart upgrade demo --set nodes.replicas=5
  refuses "$name-2, which still serves" chart upgrade demo --set 'nodes.ids={1,2}'
}

# The later cases reinstall the chart and replace nodes, without the key of the CA in any Secret.
nodes_use_new_keys_and_names() {
  local ca
  eventually regent cluster rotate-keys > /dev/null
  ca=$(eventually regent cluster ca | base64 -w 0)
  kubectl patch secret "$name-cluster" -p "data: {ca.pem: $ca, ca.key: null}"
  kubectl patch secret "$name-ingress-ca" -p "data: {ca.crt: $ca}"
  chart upgrade demo --set 'certificates.extraNames={new.example.org}'
  connect "$name" "$name-cluster"
  session_survived
  local pod
  for pod in $(kubectl get pods -l "app.kubernetes.io/name=$name" -o jsonpath='{..status.podIP}'); do
    eventually curl -fsS -m 10 --cacert "$REGENT_CA_FILE" --resolve "new.example.org:8000:$pod" -o /dev/null \
      https://new.example.org:8000/readyz
  done
}

backups_reach_another_volume() {
  local files
  files=$(eventually compgen -G 'backups/*.backup')
  (umask 077; regent cluster recovery-key > recovery.key)
  regent cluster restore "$(head -n 1 <<< "$files")" --dry-run --recovery-key-file recovery.key
}

second_release_uses_existing_secrets() {
  mkdir own
  (
    cd own
    eval "$(sed -n '/^## Certificates from files/,/^###/s/^    //p' "$root/docs/reference/certificates.md")"
    issue 1 DNS:other-regent-0.other-regent,DNS:other-regent-api,DNS:localhost,IP:127.0.0.1
  ) 2> /dev/null
  kubectl create secret generic own-cluster --from-file=own/{cluster.secret,admin.token,ca.pem}
  kubectl create secret tls own-node --cert=own/node-1.pem --key=own/node-1.key
  chart install other --set nodes.replicas=1,agent.replicas=1,ingress.enabled=false \
    --set 'existingSecrets.cluster=own-cluster,existingSecrets.nodes={own-node}'
  equal "$(secrets | grep -o '^other[^ ]*')" other-regent-agent-token
  (
    connect other-regent own-cluster
    eventually agent_is_online k8s
    listed=$(eventually regent session list -o name)
    equal "$listed" ''
  )
  session_survived
  helm uninstall other > /dev/null
  kubectl delete secret own-cluster own-node
  kubectl delete pvc,configmap -l app.kubernetes.io/name=other-regent --timeout "${patience}s"
}

plain_manifests_keep_their_secrets() {
  local before
  apply_plain Complete
  (
    connect plain-regent plain-regent-cluster
    eventually regent token list > /dev/null
  )
  eventually has_written_backup plain-regent-0
  before=$(secrets)
  # Hides the Secrets from the Job, as if a concurrent run had created them after its start.
  edit='s/secretName: /&absent-/' apply_plain Failed
  grep 'error: 409' job.log
  edit='s/secretName: plain-regent-cluster/&-absent/' apply_plain Failed
  grep 'plain-regent-cluster is missing' job.log
  equal "$(secrets)" "$before"

  # Continues as after a run that failed between the two Secrets.
  kubectl delete secret plain-regent-ingress-ca
  apply_plain Complete
  equal "$(secrets)" "$before"
  kubectl delete -f plain.yaml --ignore-not-found
  kubectl delete pvc,secret -l app.kubernetes.io/name=plain-regent --timeout "${patience}s"
}

# apply_plain CONDITION: applies manifests after the sed script `edit`, and waits for the outcome of their Job.
apply_plain() {
  local job=(-l app.kubernetes.io/name=plain-regent-secrets)
  helm template plain "$root/deploy/helm/regent" --kube-version 1.34.0 --values "$root/tests/suites/helm/values.yaml" \
    --values machine.yaml --set nodes.replicas=1,agent.enabled=false,ingress.enabled=false,nodes.env=null |
    sed "s/backoffLimit: .*/backoffLimit: 0/; ${edit-}" > plain.yaml
  kubectl apply -f plain.yaml > /dev/null
  kubectl wait job "${job[@]}" --for "condition=$1" --timeout "${patience}s"
  kubectl logs "${job[@]}" --all-containers --ignore-errors > job.log
  kubectl delete job "${job[@]}" --cascade=foreground
}

reinstall_keeps_the_cluster() {
  local before
  before=$(secrets | grep -v agent-token)
  uninstall
  kubectl get secret "$name-cluster" -o json | jq 'del(.metadata.resourceVersion, .metadata.uid)' > cluster.json
  kubectl delete secret "$name-cluster"
  refuses "its Secret $name-cluster is missing" chart install demo
  kubectl create -f cluster.json
  refuses 'nodes.replicas cannot change' chart install demo --set nodes.replicas=1

  chart install demo
  equal "$(secrets | grep -v agent-token)" "$before"
  connect "$name" "$name-cluster"
  no_write_is_lost
  session_survived
}

new_agent_id_gets_a_token() {
  chart upgrade demo --set agent.id=second
  eventually agent_is_online second
  chart upgrade demo --set agent.id=k8s
  session_survived
}

each_node_is_replaced_alone() {
  under_load replace_node 1 2 4 1,4,3
  under_load replace_node 0 1 5 5,4,3
  under_load replace_node 2 3 6 5,4,6
  eventually budget_allows_an_eviction
  refuses 'keep that id' chart upgrade demo --set 'nodes.ids={5,6}'
  refuses 'keep that id' chart upgrade demo --set 'nodes.ids={1,2,3}'
  # The new nodes restart without their tokens, one after the other.
  kubectl delete secret "$name-join"
  under_load chart upgrade demo --set nodes.podLabels.team=other
  session_survived
}

# replace_node ORDINAL OLD-ID NEW-ID ALL-IDS: destroys the claim of a node, and follows the guide.
replace_node() {
  local pod=$name-$1 before
  local others=(pods -l "app.kubernetes.io/name=$name,apps.kubernetes.io/pod-index!=$1")
  before=$(uids "${others[@]}")
  kubectl delete "pvc/data-$pod" "pod/$pod"
  eventually kubectl logs "$pod" > /dev/null

  eventually remove_node "$2"
  helm upgrade demo "$root/deploy/helm/regent" --reuse-values --set "nodes.ids={$4}" > /dev/null
  kubectl delete "pvc/data-$pod" "pod/$pod"
  kubectl delete secret "$name-join" --ignore-not-found
  eventually regent cluster add | kubectl create secret generic "$name-join" "--from-file=join-$3=/dev/stdin"
  eventually voters_are "$(jq -c sort <<< "[$4]")"
  eventually is_ready "$pod"
  equal "$(uids "${others[@]}")" "$before"
}

uninstall_keeps_only_data() {
  uninstall
  equal "$(uids --namespace "$sessions" pods)" "$session_pod"
  # The commands of the manual that delete everything.
  kubectl delete pvc,secret,configmap -l "app.kubernetes.io/name=$name"
  kubectl delete namespace "$sessions" --timeout "${patience}s"
  eventually is_left 'configmap/kube-root-ca.crt serviceaccount/default'
}

# ---------------------------------------------------------------------------------------------------

prepare() {
  # shellcheck source=/dev/null
  . "$(dirname "$REGENT_TEST_KUBECONFIG")/env"
  export CONTAINERD_ADDRESS KUBECONFIG=$PWD/kubeconfig HELM_NAMESPACE=$namespace
  export HOME=$PWD XDG_CONFIG_HOME=$PWD XDG_CACHE_HOME=$PWD PATH=$PWD/bin:$PATH NO_PROXY='*' no_proxy='*'
  install -m 0600 "$REGENT_TEST_KUBECONFIG" "$KUBECONFIG"
  kubectl config set-context --current --namespace "$namespace" > /dev/null
  mkdir -p bin
  ln -sf "$REGENT_TEST_BINARY" bin/regent
  ctr --namespace k8s.io images import images.tar > /dev/null

  trap finish EXIT
  trap 'exit 143' TERM
  # The test cluster has no name server, but nodes must find each other again after their addresses change.
  printf '. {\n kubernetes cluster.local {\n  kubeconfig %s regent-test\n }\n}\n' "$KUBECONFIG" > Corefile
  nsenter --target "$INIT" --net coredns -conf Corefile > coredns.log 2>&1 &
  echo "dnsConfig: {nameservers: [$NODE_ADDRESS], searches: [$namespace.svc.cluster.local, svc.cluster.local, cluster.local]}" > machine.yaml
  install -d -o 65532 backups
  echo "nodes: {volumes: [{name: backups, hostPath: {path: $PWD/backups}}]}" >> machine.yaml
  : > acknowledged
}

finish() {
  local status=$? pod
  if [ "$status" != 0 ]; then
    kubectl get pods --all-namespaces || true
    kubectl get events --field-selector type=Warning | tail -n 10 || true
    for pod in $(kubectl get pods -o name); do kubectl logs --all-containers --ignore-errors --prefix --tail 5 "$pod" || true; done
  fi >&2
  jobs -p | xargs -r kill 2> /dev/null || true
  wait
}

# chart install|upgrade RELEASE [OPTIONS...]
chart() {
  local values=(--reuse-values)
  [ "$1" = upgrade ] || values=(--values "$root/tests/suites/helm/values.yaml" --values machine.yaml)
  helm "$1" "$2" "$root/deploy/helm/regent" "${values[@]}" --wait --wait-for-jobs --timeout "${patience}s" "${@:3}" > /dev/null
}

# Without `--wait`, which in Helm 4.2 can fail long before its timeout while pods still terminate.
uninstall() {
  helm uninstall demo > /dev/null
  eventually has_no_pods
}

# connect NAME CLUSTER-SECRET: points `regent` to a release. This machine cannot resolve the name of its Service, so
# `regent` gets a hosts file of its own.
connect() {
  address=$(kubectl get service "$1-api" -o jsonpath='{.spec.clusterIP}')
  secret "$2" ca.pem > "$1-ca.pem"
  REGENT_TOKEN=$(secret "$2" admin.token)
  export REGENT_TOKEN REGENT_CA_FILE=$PWD/$1-ca.pem REGENT_URL=https://$1-api:8000
  hosts=$PWD/$1.hosts
  echo "$address $1-api" > "$hosts"
}

regent() {
  # shellcheck disable=SC2016
  unshare --mount bash -c 'mount --bind "$0" /etc/hosts && exec timeout "$1" regent "${@:2}"' "$hosts" "${limit:-120}" "$@"
}

# Runs a command while a client creates tokens through the Service, and checks that all acknowledged ones exist.
under_load() {
  local writer
  rm -f stop
  write "$(wc -l < acknowledged)" &
  writer=$!
  await_writes
  "$@"
  await_writes
  touch stop
  wait "$writer"
  no_write_is_lost
}

# write PREFIX
write() {
  local number failed=0
  for ((number = 1; ; number++)); do
    [ ! -e stop ] || break
    if curl -fs -m 10 --cacert "$REGENT_CA_FILE" --resolve "$name-api:8000:$address" -o /dev/null \
      -H "Authorization: Bearer $REGENT_TOKEN" -X POST "$REGENT_URL/api/v1/agents/load-$1-$number/token"; then
      echo "load-$1-$number" >> acknowledged
    else
      failed=$((failed + 1))
    fi
    # Leaves processor time for the cluster.
    sleep 0.1
  done
  echo "$failed of $((number - 1)) writes failed; the client does not retry"
}

await_writes() { eventually has_writes $(($(wc -l < acknowledged) + 10)); }
has_writes() { [ "$(wc -l < acknowledged)" -ge "$1" ]; }

no_write_is_lost() {
  eventually regent token list -o json | sed -n 's/.*"agent \(load-[0-9-]*\)".*/\1/p' | sort -u > stored
  equal "$(sort acknowledged | comm -23 - stored)" ''
}

session_survived() {
  equal "$(eventually regent session exec first -- echo alive)" alive
  equal "$(uids --namespace "$sessions" pods)" "$session_pod"
}

# An attempt that fails may still have removed the node, so only the result counts.
remove_node() {
  regent cluster remove "$1" > /dev/null || true
  equal "$(regent cluster status -o json | jq ".members | any(.id == $1)")" false
}

budget_allows_an_eviction() { equal "$(kubectl get pdb "$name" -o jsonpath='{.status.disruptionsAllowed}')" 1; }
agent_is_online() { regent agent get "$1" -o json | jq -e '.replicas | any(.leader)' > /dev/null; }
voters_are() { equal "$(regent cluster status -o json | jq -c '[.members[] | select(.voter).id] | sort')" "$1"; }
is_ready() { equal "$(kubectl get pod "$1" -o jsonpath='{.status.containerStatuses[0].ready}')" true; }
has_written_backup() { kubectl logs "$1" | grep 'wrote backup.*/data/backups/'; }
has_no_pods() { equal "$(uids pods)" ''; }
is_left() { equal "$(kubectl get all,pvc,secret,configmap,sa,role,rolebinding,netpol,ingress,pdb -o name | xargs)" "$1"; }

uids() { kubectl get "$@" -o jsonpath='{.items[*].metadata.uid}'; }
secret() { kubectl get secret "$1" -o json | jq -er --arg key "$2" '.data[$key] | @base64d'; }

# Prints name and content of each Secret, except those in which Helm stores releases.
secrets() {
  kubectl get secrets --field-selector 'type!=helm.sh/release.v1' -o json | jq -r '.items[] | "\(.metadata.name) \(.data)"'
}

# Repeats a command until it succeeds, and prints the output of that attempt.
eventually() {
  local deadline=$((SECONDS + patience)) output
  until output=$("$@" 2> attempt.log); do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out: $*: $output $(cat attempt.log)"
    sleep 1
  done
  [ -z "$output" ] || echo "$output"
}

# refuses MESSAGE COMMAND...
refuses() {
  local output
  if output=$("${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then fail "expected the error \"$1\" from ${*:2}: $output"; fi
}

equal() { [ "$1" = "$2" ] || fail "expected \"$2\", but found \"$1\""; }
fail() { echo "FAILED: $*" >&2; exit 1; }

main "$@"; exit
