{{- /*
Only the running cluster can create the agent's token. A Job requests it with the admin token and stores it in a Secret,
so the agent never has the rights of an admin. The Job is not a hook: `helm install --wait` runs hooks only after the
agent is ready.
*/ -}}
{{- define "regent.tokenPod" -}}
{{- $name := printf "%s-agent-token" (include "regent.name" .) -}}
{{ include "regent.jobPod" (list . .Values.agent $name) }}
  containers:
    - name: request
      image: {{ quote .Values.jobImage }}
      command: [sh, -euc]
      # Secrets reach curl through its standard input, because other processes can read arguments.
      args:
        - |
          if [ -s /agent/{{ .Values.agent.id }}.token ]; then
            echo "the agent already has a token"
            exit
          fi
          api=https://{{ include "regent.name" . }}-api:8000
          account=/var/run/secrets/kubernetes.io/serviceaccount
          request() { curl --silent --show-error --fail --connect-timeout 5 --max-time 30 "$@"; }

          echo "waiting for the nodes"
          request --cacert /cluster/ca.pem --retry 1000 --retry-delay 2 --retry-all-errors "$api/readyz" -o /dev/null

          response=$(echo "Authorization: Bearer $(cat /cluster/admin.token)" |
            request --cacert /cluster/ca.pem -H @- -X POST "$api/api/v1/agents/{{ .Values.agent.id }}/token") || {
            echo "failed to request a token; if the first admin token was revoked, set existingSecrets.agent"
            exit 1
          }
          token=$(echo "$response" | sed -n 's/.*"token": *"\([^"]*\)".*/\1/p')
          : "${token:?the response contains no token}"

          request --cacert $account/ca.crt --retry 5 --retry-all-errors -o /dev/null -X PATCH -K - \
            https://kubernetes.default.svc/api/v1/namespaces/{{ .Release.Namespace }}/secrets/{{ $name }} << END
          header = "Authorization: Bearer $(cat $account/token)"
          header = "Content-Type: application/merge-patch+json"
          data = "{\"stringData\": {\"{{ .Values.agent.id }}.token\": \"$token\"}}"
          END
          echo "stored the token of the agent"
      {{- include "regent.jobContainer" . | nindent 6 }}
      volumeMounts:
        - {name: cluster, mountPath: /cluster, readOnly: true}
        - {name: agent, mountPath: /agent, readOnly: true}
  volumes:
    - name: cluster
      secret:
        secretName: {{ include "regent.clusterSecret" . | quote }}
        items: [{key: ca.pem, path: ca.pem}, {key: admin.token, path: admin.token}]
    - name: agent
      secret: {secretName: {{ $name }}}
{{- end -}}

{{- if and .Values.agent.enabled (not .Values.existingSecrets.agent) -}}
{{- $name := printf "%s-agent-token" (include "regent.name" .) -}}
{{- $pod := include "regent.tokenPod" . -}}
# The Job adds the key `ID.token`, because a token is valid for one agent id. Upgrades keep keys that the chart does not set.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ quote .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot change or run again, so each revision gets another one.
  name: {{ $name }}-{{ print $pod .Release.Revision | sha256sum | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $name .Values.agent.labels) | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
