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
      from:
        {{- if kindIs "slice" .Values.networkPolicy.apiFrom }}
        - podSelector:
            matchExpressions:
              - key: app.kubernetes.io/name
                operator: In
                values: [{{ $name }}, {{ $name }}-agent, {{ $name }}-agent-token]
        {{- with .Values.networkPolicy.apiFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- else }}
        {{- if ne .Values.service.type "ClusterIP" }}
          {{- fail "the network policy would block clients outside of Kubernetes: set networkPolicy.apiFrom to their networks" }}
        {{- end }}
        # All pods except the sessions of any agent.
        - namespaceSelector: {}
          podSelector:
            matchExpressions: [{key: regent.dev/session, operator: DoesNotExist}]
        {{- end }}
{{- end }}
