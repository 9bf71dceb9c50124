#!/usr/bin/env bash
# Checks the Helm chart without a cluster: lint, the copy in deploy/kubernetes, the effect of values, and errors for wrong ones.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
values=$here/own-secrets.yaml
cd "$here/../../../deploy/helm"

render() { helm template "${release:-regent}" regent --namespace regent --kube-version 1.34.0 "$@"; }
own() { render --values "$values" "$@"; }

# refuses MESSAGE COMMAND...
refuses() {
  local output
  if output=$("${@:2}" 2>&1) || [[ $output != *"$1"* ]]; then
    printf 'expected the error "%s" from: %s\n%s\n' "$1" "${*:2}" "$output" >&2
    exit 1
  fi
}

# Converts manifests to one JSON object with keys such as "Service/regent".
objects() {
  /usr/bin/python3 -c 'import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)' |
    jq 'INDEX(.[] | values; "\(.kind)/\(.metadata.name)")'
}

# holds CONDITION...: checks the manifests on standard input. A filter of jq must have results, and all must be true.
holds() {
  local all condition terms='def nodes: .["StatefulSet/regent"]; def agent: .["Deployment/regent-agent"];
    def pod: .spec.template.spec; def containers: pod | .containers[]?, .initContainers[]?;'
  all=$(objects)
  for condition; do
    jq -e "$terms [$condition] | unique == [true]" <<< "$all" > /dev/null || { echo "expected: $condition" >&2; exit 1; }
  done
}

helm lint --quiet --strict --kube-version 1.34.0 --values "$values" regent
helm lint --quiet --strict --kube-version 1.34.0 regent
# After a change of the chart, apply the printed difference to the file.
diff -u <(sed '1,/^$/d' ../kubernetes/agent.yaml) <(own --show-only templates/agent.yaml | sed '1d; /^# Source: /d; /^$/d')

# GitOps tools render the chart again and again, and Helm stores the result. So it must be constant and without secrets.
diff <(render) <(render)
render | holds '.[] | select(.kind == "Secret") | (.data // .stringData) == null' \
  '.[].rules[]? | select(.resources == ["secrets"] and .verbs != ["create"]) | has("resourceNames")'
# Regression: only Helm was told to keep the namespace with the homes.
render --api-versions v1/Namespace | holds '.["Namespace/regent-sessions"].metadata.annotations | .["helm.sh/resource-policy"] == "keep",
  .["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false", .["kustomize.toolkit.fluxcd.io/prune"] == "disabled"'
# Regression: `kubectl delete -f` deleted that namespace.
render | holds '.[] | .kind != "Namespace" and .kind != "PersistentVolumeClaim"'
render --set sessions.keepNamespace=false | holds 'has("Namespace/regent-sessions")'

# Regression: no node took backups. A flag would override the variable with which a user chooses another folder.
render --set 'nodes.ids={1,4,3}' | holds '.["ConfigMap/regent-nodes"].data[] | split("[members]")[0] | test("backup-dir = ./data/")' \
  'nodes | containers | .args[] | contains("backup") | not'

# The replacement of a node must restart no other pod.
workloads() { objects | jq '.["StatefulSet/regent", "Deployment/regent-agent"]'; }
diff <(render | workloads) <(render --set 'nodes.ids={1,4,3}' | workloads)
render --set 'nodes.ids={1,2,3,4,5}' | holds 'nodes | .spec.replicas == 5'
refuses 'would stop most nodes' own --set 'nodes.ids={4}'
refuses 'keep the order' own --set 'nodes.ids={1,3,4}'
refuses 'certificate of node 4' own --set nodes.replicas=5
refuses 'could read the Secrets' own --set sessions.namespace=regent
refuses 'ingress.host is missing' own --set ingress.enabled=true,ingress.caSecret=ca
refuses 'ingress.caSecret is missing' own --set ingress.enabled=true,ingress.host=regent.example.org
refuses replicas own --set nodes.replicas=2
refuses replicaCount own --set replicaCount=3
release=1st refuses 'starts with a letter' own

# Regression: YAML read these strings as numbers, booleans and maps.
ingress=(--set 'ingress.enabled=true,ingress.host=regent.example.org,ingress.caSecret=ca')
for text in 2026 true; do
  strings=()
  for key in existingSecrets.{cluster,'nodes['{0..2}']'} nodes.{envSecret,priorityClassName,storage.className} agent.id \
    ingress.{className,tlsSecret,caSecret} sessions.namespace 'image.pullSecrets[0]'; do
    strings+=(--set-string "$key=$text")
  done
  for secret in "$text" ''; do
    own "${ingress[@]}" "${strings[@]}" --set-string "existingSecrets.agent=$secret" \
      --set 'ingress.trustedProxies={fd00::}' |
      holds '.. | objects | (to_entries[] | select(.key | test("[nN]ame(space)?$")).value), .args[]? | type == "string"'
  done
done
# A host name cannot end in a number.
render --namespace 2026 | holds '.[] | containers | .args[] | test("[.]2026[,:]") | not'

# Regression: these values rendered, and then the nodes exited or their API was unreachable.
for domain in example.org regent regent.svc; do
  refuses 'host name of a session' own "${ingress[@]}" --set "sessions.domain=$domain"
done
refuses 'host name of a session' own --set 'sessions.domain=example.org,certificates.extraNames={api.example.org}'
for domain in org regent.example.org apps.example.org; do
  own "${ingress[@]}" --set "sessions.domain=$domain" > /dev/null
done
for domain in .example.org example.org. apps-.example.org; do refuses domain own --set "sessions.domain=$domain"; done
refuses extraNames render --set 'certificates.extraNames={*.example.org}'
refuses trustedProxies own "${ingress[@]}" --set 'ingress.trustedProxies={proxy.example.org}'

# Regression: an agent with a new id got the token of the old one.
own --set existingSecrets.agent=,agent.id=second |
  holds 'agent | pod | .volumes[0].projected.sources[0].secret.items[0].key == "second.token"'

# Settings of pods reach the nodes and the agent, and add to those of the chart.
render --values "$here/company.yaml" | holds \
  '.[] | select(pod) | .metadata.labels["cost-centre"] == "2026", .spec.template.metadata.labels.team == "platform"' \
  '.[] | pod | values | .affinity | has("nodeAffinity")' \
  'nodes, agent |
    (containers | [.env[].name] == ["POD_NAME", "REGENT_LOG"], .volumeMounts[2].mountPath == "/extra"),
    (pod | .volumes[-1].name == "extra"),
    (pod | .topologySpreadConstraints[] | [.topologyKey, .labelSelector.matchLabels[]])
      == ["zone", .metadata.labels["app.kubernetes.io/name"]]' \
  'nodes | pod | [.affinity.podAntiAffinity[][].topologyKey] == ["rack", "kubernetes.io/hostname"]'
refuses 'the chart sets this label' own --set 'nodes.podLabels.app\.kubernetes\.io/name=other'

render | holds '.[] | containers | .resources.limits | has("memory") and has("ephemeral-storage")' \
  '.["ResourceQuota/regent", "LimitRange/regent"].metadata.namespace == "regent-sessions"'
render --set sessions.resourceQuota=null,sessions.limitRange=null | holds '.["ResourceQuota/regent", "LimitRange/regent"] == null'

# Regression: the API port was open to all pods, including sessions.
api='.["NetworkPolicy/regent"].spec.ingress[] | select(.ports[].port == 8000)'
render | holds "$api"' | .from == [{namespaceSelector: {},
  podSelector: {matchExpressions: [{key: "regent.dev/session", operator: "DoesNotExist"}]}}]'
refuses 'set networkPolicy.apiFrom' render --set service.type=LoadBalancer
render --set 'service.type=LoadBalancer,networkPolicy.apiFrom[0].ipBlock.cidr=192.0.2.0/24' |
  holds "$api"' | .from[1:] == [{ipBlock: {cidr: "192.0.2.0/24"}}]'
# Regression: removing the last peer opened the port to all pods.
render --set-json 'networkPolicy.apiFrom=[]' | holds "$api"' | .from | length == 1 and (.[0] | keys) == ["podSelector"]'

# Prometheus must scrape each node once, also if it is not ready.
# shellcheck disable=SC2016 # A variable of jq.
render --set serviceMonitor.enabled=true | holds '.["ServiceMonitor/regent"].spec.selector.matchLabels as $wanted |
  [.[] | select(.kind == "Service" and (.metadata.labels | contains($wanted))).spec.publishNotReadyAddresses] == [true]'
refuses 'set serviceMonitor.enabled' render --set prometheusRules.enabled=true
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
release=demo render --set serviceMonitor.enabled=true,prometheusRules.enabled=true | objects |
  jq '.["PrometheusRule/demo-regent"].spec' > "$work/rules.json"
diff <(sed -n 's/.*- alert: //p' ../prometheus/regent-rules.yml) \
  <(jq -r '.groups[].rules[] | select(.expr | contains("demo-regent")).alert' "$work/rules.json")
cp "$here/alerts.yaml" "$work"
promtool test rules "$work/alerts.yaml"
