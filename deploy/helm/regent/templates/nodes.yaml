{{- $name := include "regent.name" . -}}
{{- $nodes := include "regent.nodes" . | fromJsonArray -}}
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
# Settings that differ between the pods. They are not part of the pod template, because a change of that restarts all nodes, and
# a cluster that is replacing one node needs the others. The folder of backups is here so that a variable can override it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-nodes
  namespace: {{ quote .Release.Namespace }}
  labels:
    app.kubernetes.io/name: {{ $name }}
data:
  {{- range $nodes }}
  {{ .pod }}.toml: |
    node-id = {{ .id }}
    backup-dir = "/data/backups"
    {{- if gt (int .id) (int $.Values.nodes.replicas) }}
    join = "https://{{ $name }}-api:8000"
    join-token-file = "/etc/regent/join-{{ .id }}"
    {{- else }}
    {{- if .secret }}
    cluster-secret-file = "/etc/regent/cluster.secret"
    {{- else }}
    tls-ca-key = "/etc/regent/ca.key"
    {{- end }}
    bootstrap-token-file = "/etc/regent/admin.token"
    [members]
    {{- range until (int $.Values.nodes.replicas) }}
    {{ add1 . }} = "{{ $name }}-{{ . }}.{{ $name }}:7000"
    {{- end }}
    {{- end }}
  {{- end }}
---
# The nodes. Each keeps its data in the claim of its pod.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $name .Values.nodes.labels) | nindent 4 }}
spec:
  replicas: {{ len $nodes }}
  serviceName: {{ $name }}
  # The first start needs all nodes at the same time.
  podManagementPolicy: Parallel
  # With that policy, a rolling update would delete a pod while another one is down. The Job `{{ $name }}-update` replaces them.
  updateStrategy: {type: OnDelete}
  {{- include "regent.node" . | nindent 2 }}
