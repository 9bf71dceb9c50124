{{- $name := include "regent.name" . -}}
{{- $ordinals := list -}}
{{- range $ordinal, $node := include "regent.nodes" . | fromJsonArray -}}
  {{- if not (or .joined .removed) }}{{ $ordinals = append $ordinals $ordinal }}{{ end -}}
{{- end -}}
{{- if and $ordinals (ne (sub (last $ordinals) (first $ordinals) | add1 | int) (len $ordinals)) -}}
  {{- fail "nodes.removed leaves a gap, but a StatefulSet can only lose its first and last pods: also replace the nodes on one side of the gap" -}}
{{- end -}}
# Headless Service that gives each pod a DNS name. Nodes and agents use these names. It includes pods that are not
# ready, because the nodes must find each other before the cluster can form.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    app.kubernetes.io/name: {{ $name }}
    regent.dev/metrics: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ $name }}
  ports:
    - {name: http, port: 8000}
    - {name: peer, port: 7000}
---
# Service for clients. It forwards to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-api
  namespace: {{ quote .Release.Namespace }}
  labels:
    app.kubernetes.io/name: {{ $name }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  selector:
    app.kubernetes.io/name: {{ $name }}
  ports:
    - {name: http, port: 8000{{ if .Values.ingress.enabled }}, appProtocol: https{{ end }}}
---
# The first nodes. The node id is the pod's ordinal plus one. Each node keeps its data in the pod's claim.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $name .Values.nodes.labels) | nindent 4 }}
spec:
  replicas: {{ len $ordinals }}
  {{- with first $ordinals }}
  ordinals: {start: {{ . }}}
  {{- end }}
  serviceName: {{ $name }}
  # The first start needs all nodes at the same time. Updates still replace one pod after the other.
  podManagementPolicy: Parallel
  {{- include "regent.node" (list . false) | nindent 2 }}
