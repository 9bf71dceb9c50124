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
{{- range .Values.nodes.joined -}}
  {{- if le (int .) (int $.Values.nodes.replicas) -}}
    {{- fail (printf "nodes.joined contains %v, the id of one of the first nodes: ids are never reused, so take the next free one" .) -}}
  {{- end -}}
{{- end -}}
{{- range .Values.nodes.removed -}}
  {{- if gt (int .) (int $.Values.nodes.replicas) -}}
    {{- fail (printf "nodes.removed contains %v, which is not one of the first nodes: take it out of nodes.joined instead" .) -}}
  {{- end -}}
{{- end -}}
{{- with $domain := .Values.sessions.domain -}}
  {{- $hosts := include "regent.hosts" (list $ (include "regent.nodes" $ | fromJsonArray | first)) | splitList "," -}}
  {{- if $.Values.ingress.enabled }}{{ $hosts = append $hosts $.Values.ingress.host }}{{ end -}}
  {{- range $hosts -}}
    {{- if regexMatch (printf "^[^.]+[.]%s$" (regexQuoteMeta $domain)) (lower .) -}}
      {{- fail (printf "%s must lead to the API, but would be the host name of a session: set sessions.domain to a separate domain, such as apps.%s" . $domain) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
