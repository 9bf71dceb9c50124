{{- if .Values.agent.enabled }}
{{- with .Values.sessions.resourceQuota }}
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "regent.name" $ }}
  namespace: {{ include "regent.sessionNamespace" $ | quote }}
spec:
  hard: {{- toYaml . | nindent 4 }}
{{- end }}
{{- with .Values.sessions.maxClaimSize }}
---
apiVersion: v1
kind: LimitRange
metadata:
  name: {{ include "regent.name" $ }}-claims
  namespace: {{ include "regent.sessionNamespace" $ | quote }}
spec:
  limits:
    - type: PersistentVolumeClaim
      max: {storage: {{ quote . }}}
{{- end }}
{{- with .Values.sessions.limitRange }}
---
apiVersion: v1
kind: LimitRange
metadata:
  name: {{ include "regent.name" $ }}
  namespace: {{ include "regent.sessionNamespace" $ | quote }}
spec:
  limits:
    - type: Container
      {{- toYaml . | nindent 6 }}
{{- end }}
{{- end }}
