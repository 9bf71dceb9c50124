{{- if .Values.agent.enabled -}}
{{- $name := include "regent.name" . -}}
{{- $agent := printf "%s-agent" $name -}}
{{- $sessions := include "regent.sessionNamespace" . -}}
{{- $servers := list -}}
{{- range include "regent.nodes" . | fromJsonArray -}}
  {{- $servers = append $servers (printf "https://%s.%s:8000" .pod $name) -}}
{{- end -}}
{{- /*
`kubectl delete -f` ignores the annotations below, and would delete all homes with the namespace. So manifests for kubectl lack it.
The list of APIs has kinds only if it comes from a cluster, as with `helm install`.
*/ -}}
{{- $isForKubectl := not (.Capabilities.APIVersions.Has "v1/Namespace") -}}
{{- if and .Values.sessions.createNamespace (not (and $isForKubectl .Values.sessions.keepNamespace)) -}}
# Sessions have a separate namespace, because the agent can create pods there and a pod can mount every secret of its
# namespace. A compromised agent can access the sessions and its own token, but no secrets of the nodes.
apiVersion: v1
kind: Namespace
metadata:
  name: {{ quote $sessions }}
  labels:
    # Must match the agent's `--kubernetes-pod-security`: `restricted` (default) or `baseline`.
    pod-security.kubernetes.io/enforce: {{ .Values.sessions.podSecurity }}
  {{- if .Values.sessions.keepNamespace }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
  {{- end }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $agent }}
  namespace: {{ quote .Release.Namespace }}
---
# The replicas elect their leader through the control plane and need no Kubernetes permission for it. The tests run the
# agent with exactly this Role.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $agent }}
  namespace: {{ quote $sessions }}
rules:
  # The record of each session, and the fence with the highest fencing token. `watch` detects a deletion by another client.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, patch, delete]
  # Variables of sessions. Kubernetes deletes them with their ConfigMaps.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # Reasons why a pod waits.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # Ports of sessions.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, patch, delete]
  # Homes.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, create, patch, delete]
  # Network policies keep the sessions of different users apart. The agent starts no session without them.
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, create, patch, delete]
  # Pods of sessions. `patch` removes the scheduling gate with which each is created.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, patch, delete]
  # Connections to ports of sessions. Kubernetes 1.35 and later also require `create`.
  - apiGroups: [""]
    resources: [pods/portforward]
    verbs: [get, create]
  # Logs of sessions, and programs that users start in them.
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [get, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $agent }}
  namespace: {{ quote $sessions }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $agent }}
subjects:
  - kind: ServiceAccount
    name: {{ $agent }}
    namespace: {{ quote .Release.Namespace }}
---
# Denies all connections to the agent's pods, also those from sessions.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $agent }}
  namespace: {{ quote .Release.Namespace }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: {{ $agent }}
  policyTypes: [Ingress]
---
# Allows the agent to connect to sessions with a runtime class. Kubernetes cannot forward ports into gVisor or Kata.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-agent
  namespace: {{ quote $sessions }}
spec:
  podSelector:
    matchLabels:
      regent.dev/direct: "true"
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ quote .Release.Namespace }}
          podSelector:
            matchLabels:
              app.kubernetes.io/name: {{ $agent }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $agent }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "regent.labels" (list $agent .Values.agent.labels) | nindent 4 }}
spec:
  replicas: {{ .Values.agent.replicas }}
  # A new replica must have connected before a roll-out stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $agent }}
  template:
    metadata:
      labels: {{- include "regent.labels" (list $agent .Values.agent.podLabels) | nindent 8 }}
      {{- with .Values.agent.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ $agent }}
      {{- include "regent.podSettings" (list . .Values.agent) | nindent 6 }}
      {{- with .Values.agent.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.agent.topologySpreadConstraints }}
      {{- include "regent.spread" (list $agent .) | nindent 6 }}
      {{- else }}
      # Spread the replicas, so that the loss of one machine ends only one of them. Sessions run without the agent.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: {{ $agent }}
      {{- end }}
      securityContext: {{- include "regent.podSecurity" . | nindent 8 }}
      containers:
        - name: agent
          {{- include "regent.image" . | nindent 10 }}
          args:
            - agent
            - run
            - --agent-id={{ .Values.agent.id }}
            - --runtime=kubernetes
            - --kubernetes-namespace={{ $sessions }}
            {{- if ne .Values.sessions.podSecurity "restricted" }}
            - --kubernetes-pod-security={{ .Values.sessions.podSecurity }}
            {{- end }}
            {{- with .Values.sessions.podTemplate }}
            {{- /* Kubernetes would expand $(NAME) with the variables of the agent. */}}
            - {{ toJson . | replace "$" "$$" | print "--kubernetes-pod-template=" | quote }}
            {{- end }}
            {{- range .Values.sessions.allow }}
            - {{ print "--kubernetes-allow=" . | quote }}
            {{- end }}
            - --replica=$(POD_NAME)
            - --servers={{ join "," $servers }}
            - --ca-file=/etc/regent/ca.pem
            - --token-file=/etc/regent/token
            - --data=/data
            {{- range .Values.agent.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- with .Values.agent.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          resources: {{- toYaml .Values.agent.resources | nindent 12 }}
          securityContext: {{- include "regent.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: agent, mountPath: /etc/regent, readOnly: true}
            {{- with .Values.agent.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # Owned by root and readable for the group in `fsGroup`. The pod waits until the token exists.
        - name: agent
          {{- with .Values.existingSecrets.agent }}
          secret:
            secretName: {{ toYaml . }}
          {{- else }}
          projected:
            sources:
              - secret:
                  name: {{ $agent }}-token
                  items: [{key: {{ .Values.agent.id }}.token, path: token}]
              - secret:
                  name: {{ include "regent.clusterSecret" . | quote }}
                  items: [{key: ca.pem, path: ca.pem}]
          {{- end }}
            {{- include "regent.secretMode" . | nindent 12 }}
        # Journal of this replica. It can be lost, because the agent finds running sessions by their labels.
        - name: data
          emptyDir: {}
        {{- with .Values.agent.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
