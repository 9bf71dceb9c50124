{{- /* Rules that values.schema.json cannot express. */ -}}
{{- $name := include "regent.name" . -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) -}}
  {{- fail (printf "%s cannot name Services and pods: choose a release name that starts with a letter and has at most 33 letters, digits and hyphens" $name) -}}
{{- end -}}
{{- $sessions := include "regent.sessionNamespace" . -}}
{{- if and .Values.agent.enabled (gt (len $sessions) 63) -}}
  {{- fail (printf "the namespace %s has more than 63 characters: set sessions.namespace" $sessions) -}}
{{- end -}}
{{- if eq $sessions .Release.Namespace -}}
  {{- fail "sessions.namespace is the namespace of the release, where the agent could read the Secrets of the nodes: choose another one" -}}
{{- end -}}
{{- if and .Values.existingSecrets.nodes (not .Values.existingSecrets.cluster) -}}
  {{- fail "existingSecrets.nodes needs the CA of these certificates: set existingSecrets.cluster too" -}}
{{- end -}}
{{- range $ordinal, $id := .Values.nodes.ids -}}
  {{- if and (le (int $id) (int $.Values.nodes.replicas)) (ne (int $id) (add1 $ordinal | int)) -}}
    {{- fail (printf "nodes.ids moves node %v to another pod, which does not have its claim: keep the order, and replace an id by a new one" $id) -}}
  {{- end -}}
{{- end -}}
{{- if and .Values.nodes.ids (le (mul 2 (len .Values.nodes.ids)) (int .Values.nodes.replicas)) -}}
  {{- fail "nodes.ids would stop most nodes: list the id in each pod, such as [1, 4, 3] or [1, 2, 3, 4]" -}}
{{- end -}}
{{- range $file, $settings := (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-nodes" $name)).data -}}
  {{- range include "regent.nodes" $ | fromJsonArray -}}
    {{- $previous := regexFind "[0-9]+" $settings | int -}}
    {{- $isSamePod := eq $file (print .pod ".toml") -}}
    {{- if ternary (lt (int .id) $previous) (eq (int .id) $previous) $isSamePod -}}
      {{- fail (printf "the pod %s has node %d: keep that id at its place in nodes.ids, or replace it by a higher one" (trimSuffix ".toml" $file) $previous) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- range untilStep (include "regent.nodes" . | fromJsonArray | len) (dig "spec" "replicas" 0 $live | int) 1 -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace $pod) -}}
    {{- if and (eq .type "Ready") (eq .status "True") -}}
      {{- fail (printf "nodes.ids would stop the node in the pod %s, which still serves: run `regent cluster remove` for it first" $pod) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with $domain := .Values.sessions.domain -}}
  {{- $hosts := include "regent.hosts" (list $ (print $name "-0")) | splitList "," -}}
  {{- if $.Values.ingress.enabled }}{{ $hosts = append $hosts $.Values.ingress.host }}{{ end -}}
  {{- range $hosts -}}
    {{- if regexMatch (printf "^[^.]+[.]%s$" (regexQuoteMeta $domain)) (lower .) -}}
      {{- fail (printf "%s must lead to the API, but would be the host name of a session: set sessions.domain to a separate domain, such as apps.%s" . $domain) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- /* A server-side apply cannot remove the defaults of another strategy. */ -}}
{{- if ne (dig "spec" "updateStrategy" "type" "OnDelete" $live) "OnDelete" -}}
  {{- fail (printf "the StatefulSet has rolling updates, which can cost the quorum: run `kubectl -n %s delete statefulset %s --cascade=orphan`, which keeps the pods, and repeat this command" .Release.Namespace $name) -}}
{{- end -}}
