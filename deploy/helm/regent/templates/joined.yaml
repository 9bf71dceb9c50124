{{- $name := include "regent.name" . }}
{{- range include "regent.nodes" . | fromJsonArray }}
{{- if .joined }}
---
# A node that joins later, as a separate StatefulSet with one pod. The Services and the disruption budget select it like
# the other nodes. Node ids are never reused.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ .id }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "regent.labels" (list $name $.Values.nodes.labels) | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ $name }}
  {{- if eq $.Values.nodes.joinedUpdateStrategy "OnDelete" }}
  updateStrategy: {type: OnDelete}
  {{- end }}
  {{- include "regent.node" (list $ .) | nindent 2 }}
{{- end }}
{{- end }}
