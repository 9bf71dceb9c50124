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
