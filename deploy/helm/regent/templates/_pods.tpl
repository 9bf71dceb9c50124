{{- define "regent.image" -}}
image: {{ print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | toYaml }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* Pod settings from the values. Takes the root and `.Values.nodes` or `.Values.agent`. */}}
{{- define "regent.podSettings" -}}
{{- $root := first . -}}
# Kubernetes would set variables for Services named `regent...`, and Regent would warn about unknown settings.
enableServiceLinks: false
{{- with $root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- $settings := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- range $key, $value := set $settings "dnsConfig" $root.Values.dnsConfig }}
{{- if $value }}
{{ dict $key $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Labels of an object. Takes the name by which the chart selects it, and labels from the values. */}}
{{- define "regent.labels" -}}
app.kubernetes.io/name: {{ first . }}
{{- range $key, $value := last . }}
{{- if or (eq $key "app.kubernetes.io/name") (hasPrefix "regent.dev/" $key) }}
  {{- fail (printf "remove %s from the values: the chart sets this label or selects by it" $key) }}
{{- end }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* Takes the name of pods and their spread constraints. Adds missing selectors, without which a constraint has no effect. */}}
{{- define "regent.spread" -}}
{{- $selector := dict "matchLabels" (dict "app.kubernetes.io/name" (first .)) -}}
topologySpreadConstraints:
  {{- range last . }}
  - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $selector) | toJson }}
  {{- end }}
{{- end }}

{{/* Start of a Job's pod template. Takes the root, `.Values.nodes` or `.Values.agent`, and the name of the service account. */}}
{{- define "regent.jobPod" -}}
{{- $values := index . 1 -}}
metadata:
  labels: {{- include "regent.labels" (list (last .) $values.podLabels) | nindent 4 }}
spec:
  serviceAccountName: {{ last . }}
  restartPolicy: Never
  {{- include "regent.podSettings" (initial .) | nindent 2 }}
  {{- with ($values.affinity).nodeAffinity }}
  affinity: {nodeAffinity: {{ toJson . }}}
  {{- end }}
  securityContext: {{- include "regent.podSecurity" (first .) | nindent 4 }}
{{- end }}

{{- define "regent.jobContainer" -}}
resources:
  requests: {cpu: 10m, memory: 16Mi}
  limits: {memory: 128Mi, ephemeral-storage: 16Mi}
securityContext: {{- include "regent.containerSecurity" . | nindent 2 }}
{{- end }}

{{- define "regent.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "regent.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{- define "regent.secretMode" -}}
# 0440 in decimal, because YAML parsers disagree about numbers with a leading zero.
defaultMode: 288
{{- end }}
