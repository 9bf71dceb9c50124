# An agent without Helm, for nodes that run elsewhere: docs/reference/agents-kubernetes.md. It equals the agent of the Helm chart,
# which the suite `helm` checks.
#
# The namespace of the sessions has their homes, so it is not part of this file, and outlasts `kubectl delete -f`. Create it first:
#
#   kubectl create namespace regent-sessions
#   kubectl label namespace regent-sessions pod-security.kubernetes.io/enforce=restricted

# Denies all connections to the agent's pods, also those from sessions.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: regent-agent
  namespace: "regent"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: regent-agent
  policyTypes: [Ingress]
---
# Allows the agent to connect to sessions with a runtime class. Kubernetes cannot forward ports into gVisor or Kata.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-agent
  namespace: "regent-sessions"
spec:
  podSelector:
    matchLabels:
      regent.dev/direct: "true"
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: "regent"
          podSelector:
            matchLabels:
              app.kubernetes.io/name: regent-agent
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: regent-agent
  namespace: "regent"
---
# The replicas elect their leader through the control plane and need no Kubernetes permission for it. The tests run the
# agent with exactly this Role.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: regent-agent
  namespace: "regent-sessions"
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
  name: regent-agent
  namespace: "regent-sessions"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: regent-agent
subjects:
  - kind: ServiceAccount
    name: regent-agent
    namespace: "regent"
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: regent-agent
  namespace: "regent"
  labels:
    app.kubernetes.io/name: regent-agent
spec:
  replicas: 3
  # A new replica must have connected before a roll-out stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: regent-agent
  template:
    metadata:
      labels:
        app.kubernetes.io/name: regent-agent
    spec:
      serviceAccountName: regent-agent
      # Kubernetes would set variables for Services named `regent...`, and Regent would warn about unknown settings.
      enableServiceLinks: false
      # Spread the replicas, so that the loss of one machine ends only one of them. Sessions run without the agent.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: regent-agent
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: agent
          image: regent:0.2.0
          args:
            - agent
            - run
            - --agent-id=k8s
            - --runtime=kubernetes
            - --kubernetes-namespace=regent-sessions
            - --replica=$(POD_NAME)
            - --servers=https://regent-0.regent:8000,https://regent-1.regent:8000,https://regent-2.regent:8000
            - --ca-file=/etc/regent/ca.pem
            - --token-file=/etc/regent/token
            - --data=/data
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: agent, mountPath: /etc/regent, readOnly: true}
      volumes:
        # Owned by root and readable for the group in `fsGroup`. The pod waits until the token exists.
        - name: agent
          secret:
            secretName: regent-agent
            # 0440 in decimal, because YAML parsers disagree about numbers with a leading zero.
            defaultMode: 288
        # Journal of this replica. It can be lost, because the agent finds running sessions by their labels.
        - name: data
          emptyDir: {}
