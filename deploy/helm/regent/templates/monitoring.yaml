{{- $name := include "regent.name" . }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $name .Values.serviceMonitor.labels) | nindent 4 }}
spec:
  # The headless Service, whose name becomes the label `job`.
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
      regent.dev/metrics: "true"
  endpoints:
    - port: http
      scheme: https
      interval: {{ quote .Values.serviceMonitor.interval }}
      tlsConfig:
        serverName: peer.regent.internal
        ca:
          secret: {name: {{ include "regent.clusterSecret" . | quote }}, key: ca.pem}
{{- end }}

{{- if .Values.prometheusRules.enabled }}
{{- if not .Values.serviceMonitor.enabled }}
  {{- fail "the alerts select the metrics of the ServiceMonitor: set serviceMonitor.enabled too" }}
{{- end }}
{{- /*
Restricts each metric to this release. Otherwise the leader of another release would hide the loss of this one's, and
other programs would raise the alert about open files.
*/}}
{{- $metric := `\b(up|regent_\w+|process_\w+)\b(?:\{([^}]*)\})?` }}
{{- $restricted := printf `${1}{namespace=%q,job=%q,${2}}` .Release.Namespace $name }}
{{- $spec := .Files.Get "files/regent-rules.yml" | replace `{job="regent"}` "" | fromYaml }}
{{- range $spec.groups }}
  {{- range .rules }}
    {{- $_ := set . "expr" (regexReplaceAll $metric .expr $restricted | replace ",}" "}") }}
    {{- $_ = merge .labels (dict "namespace" $.Release.Namespace "job" $name) }}
  {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $name .Values.prometheusRules.labels) | nindent 4 }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
