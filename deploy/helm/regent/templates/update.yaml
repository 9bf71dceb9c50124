{{- /*
A Job replaces the pods of the nodes after a change, and only while the others have a quorum. It is a hook, so `helm upgrade`
returns when all nodes are updated.
*/ -}}
{{- $name := include "regent.name" . -}}
{{- $job := printf "%s-update" $name -}}
{{- $pods := list -}}
{{- range include "regent.nodes" . | fromJsonArray }}{{ $pods = prepend $pods .pod }}{{ end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $job }}
  namespace: {{ quote .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $job }}
  namespace: {{ quote .Release.Namespace }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $job }}
  namespace: {{ quote .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $job }}
subjects:
  - kind: ServiceAccount
    name: {{ $job }}
    namespace: {{ quote .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # `kubectl apply` can neither change a Job nor run it again, so other values give it another name.
  name: {{ $job }}-{{ print (toJson .Values) (include "regent.node" .) | sha256sum | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $job .Values.nodes.labels) | nindent 4 }}
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # It goes on after Helm has given up, and completes the update when a node returns.
  activeDeadlineSeconds: 86400
  # Short, so that a return to these values starts it again.
  ttlSecondsAfterFinished: 60
  podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]}
  template:
    {{- include "regent.jobPod" (list . .Values.nodes $job) | nindent 4 }}
      containers:
        - name: update
          image: {{ quote .Values.jobImage }}
          command: [sh, -c]
          args:
            - | {{- .Files.Get "files/update.sh" | trim | replace "$" "$$" | nindent 14 }}
          env:
            - {name: NAME, value: {{ $name }}}
            - {name: PODS, value: {{ join " " $pods }}}
          {{- include "regent.jobContainer" . | nindent 10 }}
