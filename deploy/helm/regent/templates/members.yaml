{{- $name := include "regent.name" . -}}
{{- $replicas := toString .Values.nodes.replicas -}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-members" $name) -}}
  {{- if ne .data.replicas $replicas -}}
    {{- fail (printf "nodes.replicas cannot change after the first start: set it to %s, and add or remove members with nodes.ids" .data.replicas) -}}
  {{- end -}}
{{- end -}}
# Records the first number of nodes for as long as their claims exist. Kubernetes rejects a change also for tools that
# render the chart without access to the cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  namespace: {{ quote .Release.Namespace }}
  labels:
    app.kubernetes.io/name: {{ $name }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data:
  replicas: {{ quote $replicas }}
