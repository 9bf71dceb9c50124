{{/* Prefix of all object names. It is also the label that separates releases in one namespace. */}}
{{- define "regent.name" -}}
{{ .Release.Name }}{{ if not (contains "regent" .Release.Name) }}-regent{{ end }}
{{- end }}

{{/* Contains the release's namespace, because releases in two namespaces can have the same name. */}}
{{- define "regent.sessionNamespace" -}}
{{- $name := include "regent.name" . -}}
{{- $prefix := ternary $name (printf "%s-%s" .Release.Namespace $name) (eq $name .Release.Namespace) -}}
{{ .Values.sessions.namespace | default (printf "%s-sessions" $prefix) }}
{{- end }}

{{- define "regent.clusterSecret" -}}
{{ .Values.existingSecrets.cluster | default (printf "%s-cluster" (include "regent.name" .)) }}
{{- end }}

{{/*
JSON list of all nodes, each with `id`, `pod`, `secret`, `joined` and `removed`. The first nodes stay in the list after
their removal, so that the pods of the others do not change.
*/}}
{{- define "regent.nodes" -}}
{{- $name := include "regent.name" . -}}
{{- $nodes := list -}}
{{- range $ordinal := until (int .Values.nodes.replicas) -}}
  {{- $id := add1 $ordinal | toString -}}
  {{- $pod := printf "%s-%d" $name $ordinal -}}
  {{- $removed := has $id (toStrings $.Values.nodes.removed) -}}
  {{- $nodes = append $nodes (dict "id" $id "pod" $pod "secret" $pod "joined" false "removed" $removed) -}}
{{- end -}}
{{- range $id := toStrings .Values.nodes.joined -}}
  {{- $set := printf "%s-%s" $name $id -}}
  {{- $nodes = append $nodes (dict "id" $id "pod" (printf "%s-0" $set) "secret" $set "joined" true "removed" false) -}}
{{- end -}}
{{- if .Values.existingSecrets.cluster -}}
  {{- range $nodes -}}
    {{- $error := printf "existingSecrets.nodes.%s is missing: name the Secret with the certificate of node %s" .id .id -}}
    {{- $_ := set . "secret" (get $.Values.existingSecrets.nodes .id | required $error) -}}
  {{- end -}}
{{- end -}}
{{ toJson $nodes }}
{{- end }}

{{/* Names and addresses at which clients reach a node, with commas. Takes the root and the node. */}}
{{- define "regent.hosts" -}}
{{- $root := first . -}}
{{- $name := include "regent.name" $root -}}
{{- $hosts := list -}}
{{- range list (printf "%s.%s" (last .).pod $name) (printf "%s-api" $name) -}}
  {{- $long := printf "%s.%s" . $root.Release.Namespace -}}
  {{- $hosts = concat $hosts (list . (print $long ".svc") (print $long ".svc.cluster.local")) -}}
  {{- /* A host name cannot end in a number. */ -}}
  {{- if regexMatch "[^0-9]" $root.Release.Namespace }}{{ $hosts = append $hosts $long }}{{ end -}}
{{- end -}}
{{ concat $hosts $root.Values.certificates.extraNames $root.Values.certificates.extraAddresses | join "," }}
{{- end }}

{{/* Value of `--members`. */}}
{{- define "regent.members" -}}
{{- $members := list -}}
{{- range include "regent.nodes" . | fromJsonArray -}}
  {{- if not .joined -}}
    {{- $members = append $members (printf "%s=%s.%s:7000" .id .pod (include "regent.name" $)) -}}
  {{- end -}}
{{- end -}}
{{ join "," $members }}
{{- end }}
