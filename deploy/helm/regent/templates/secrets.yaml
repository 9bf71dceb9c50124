{{- /*
A Job creates the Secrets of a new cluster, so that no key appears in manifests or in Helm's
records. The Secrets survive `helm uninstall`, as the claims do. The Job is a hook, so no claim exists before them.
*/ -}}
{{- define "regent.hookMetadata" -}}
namespace: {{ quote .Release.Namespace }}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "regent.generatedSecrets" -}}
{{- $name := include "regent.name" . -}}
{{ $name }}-cluster,{{ $name }}-ingress-ca
{{- end }}

{{- define "regent.secretsPod" -}}
{{- $secrets := include "regent.generatedSecrets" . | splitList "," -}}
{{ include "regent.jobPod" (list . .Values.nodes (printf "%s-secrets" (include "regent.name" .))) }}
  initContainers:
    - name: ca
      {{- include "regent.image" . | nindent 6 }}
      args: [ca, --out=/work/new]
      {{- include "regent.jobContainer" . | nindent 6 }}
      volumeMounts: [{name: work, mountPath: /work}]
  containers:
    - name: store
      image: {{ quote .Values.jobImage }}
      command: [sh, -c]
      args:
        - | {{- .Files.Get "files/secrets.sh" | trim | nindent 10 }}
      env: [{name: NAME, value: {{ include "regent.name" . }}}]
      {{- include "regent.jobContainer" . | nindent 6 }}
      volumeMounts:
        - {name: work, mountPath: /work}
        {{- range $secrets }}
        - {name: {{ . }}, mountPath: /secrets/{{ . }}, readOnly: true}
        {{- end }}
  volumes:
    - {name: work, emptyDir: {medium: Memory}}
    {{- range $secrets }}
    - {name: {{ . }}, secret: {secretName: {{ . }}, optional: true}}
    {{- end }}
{{- end }}

{{- if not .Values.existingSecrets.cluster }}
{{- $name := include "regent.name" . }}
{{- $job := printf "%s-secrets" $name }}
{{- $pod := include "regent.secretsPod" . }}
{{- if not (lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster" $name)) }}
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
    {{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) $name }}
      {{- fail (printf "the claim %s has data of a cluster, but its Secret %s-cluster is missing: restore the Secret, set existingSecrets, or delete the claims and Secrets to start a new cluster" .metadata.name $name) }}
    {{- end }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $job }}
  {{- include "regent.hookMetadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $job }}
  {{- include "regent.hookMetadata" . | nindent 2 }}
rules:
  # Names can restrict `create` here, because the Job uses server-side apply.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "regent.generatedSecrets" . }}]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $job }}
  {{- include "regent.hookMetadata" . | nindent 2 }}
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
  # `kubectl apply` cannot change a Job, so other values give it another name.
  name: {{ $job }}-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "regent.labels" (list $job .Values.nodes.labels) | nindent 4 }}
  {{- include "regent.hookMetadata" . | nindent 2 }}
    helm.sh/hook-weight: "1"
spec:
  backoffLimit: 1
  # Helm leaves a hook behind if it fails or cannot pull its images.
  activeDeadlineSeconds: 900
  ttlSecondsAfterFinished: 3600
  template: {{- $pod | nindent 4 }}
{{- end }}
