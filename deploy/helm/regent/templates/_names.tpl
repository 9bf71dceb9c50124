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

{{/* JSON list of all nodes in the order of their pods, each with `id`, `pod` and its `secret` from `existingSecrets.nodes`. */}}
{{- define "regent.nodes" -}}
{{- $own := .Values.existingSecrets -}}
{{- $nodes := list -}}
{{- range $ordinal, $id := .Values.nodes.ids | default (untilStep 1 (add1 .Values.nodes.replicas | int) 1) -}}
  {{- $pod := printf "%s-%d" (include "regent.name" $) $ordinal -}}
  {{- $secret := "" -}}
  {{- if $own.nodes -}}
    {{- if ge $ordinal (len $own.nodes) -}}
      {{- fail (printf "existingSecrets.nodes is too short: add the Secret with the certificate of node %v" $id) -}}
    {{- end -}}
    {{- $secret = index $own.nodes $ordinal -}}
  {{- end -}}
  {{- $nodes = append $nodes (dict "id" (int $id | toString) "pod" $pod "secret" $secret) -}}
{{- end -}}
{{ toJson $nodes }}
{{- end }}

{{/* Names and addresses at which clients reach a node, with commas. Takes the root and the name of the pod. */}}
{{- define "regent.hosts" -}}
{{- $root := first . -}}
{{- $name := include "regent.name" $root -}}
{{- $hosts := list -}}
{{- range list (printf "%s.%s" (last .) $name) (printf "%s-api" $name) -}}
  {{- $long := printf "%s.%s" . $root.Release.Namespace -}}
  {{- $hosts = concat $hosts (list . (print $long ".svc") (print $long ".svc.cluster.local")) -}}
  {{- /* A host name cannot end in a number. */ -}}
  {{- if regexMatch "[^0-9]" $root.Release.Namespace }}{{ $hosts = append $hosts $long }}{{ end -}}
{{- end -}}
{{ concat $hosts $root.Values.certificates.extraNames $root.Values.certificates.extraAddresses | join "," }}
{{- end }}
