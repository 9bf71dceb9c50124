{{- if .Values.networkPolicy.enabled -}}
{{- $name := include "regent.name" . -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7000}]
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ $name }}
    - ports: [{port: 8000}]
      {{- with .Values.networkPolicy.apiFrom }}
      from:
        - podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [{{ $name }}, {{ $name }}-agent, {{ $name }}-agent-token]
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
