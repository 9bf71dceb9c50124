image:
  # Image of nodes and agent. Push it to a registry that your cluster can reach.
  repository: regent
  # [default: the chart's appVersion]
  tag: ""
  # [default: as in Kubernetes]
  pullPolicy: ""
  # Names of Secrets with registry credentials. Sessions do not use them.
  pullSecrets: []

# Image with curl and BusyBox for the Jobs that store Secrets and update the nodes. Some read the key of the CA and the admin token.
jobImage: quay.io/curl/curl:8.11.1

nodes:
  # Number of nodes at the first start: 1, 3 or 5. It cannot change later; use `ids`.
  replicas: 3
  # Id of the node in each pod. With [1, 4, 3], node 4 replaces node 2, and a longer list adds pods. A new id needs a join token
  # in the Secret NAME-join [default: 1 to `replicas`]
  ids: []
  # `required` never puts two nodes on one machine. Use `preferred` to try Regent on fewer machines.
  antiAffinity: required
  # Claim of each node, for its data and 24 hourly backups. Kubernetes refuses later changes of these values.
  storage:
    size: 8Gi
    # [default: that of the cluster]
    className: ""
  # Saves the homes of agents for processes and Docker: s3://BUCKET/PREFIX, or /data/homes in the claim of each node.
  homeStore: ""
  # Name of a Secret with variables for the nodes, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # Further flags of `regent server`, such as [--log-format=json].
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 256Mi, ephemeral-storage: 64Mi}
    # Fits the default of `regent cluster budget`. Change both together.
    limits: {memory: 4Gi, ephemeral-storage: 1Gi}
  # Further variables, volumes and mounts, written as in a pod.
  env: []
  volumes: []
  volumeMounts: []
  # Labels of the StatefulSet, and of its pods.
  labels: {}
  podLabels: {}
  podAnnotations: {}
  # Applies in addition to `antiAffinity`.
  affinity: {}
  # A constraint without a labelSelector selects the nodes of this release.
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

agent:
  enabled: true
  # Another id is another agent, which does not take over the sessions and homes of this one.
  id: k8s
  replicas: 3
  # Further flags of `regent agent run`. Set the capacity for sessions here, such as [--cpu=64, --memory=256Gi].
  extraArgs: []
  resources:
    requests: {cpu: 50m, memory: 64Mi, ephemeral-storage: 64Mi}
    # The agent keeps up to 1 GiB of logs of deleted sessions on disk.
    limits: {memory: 256Mi, ephemeral-storage: 2Gi}
  # The following values work like those of `nodes`. They do not apply to sessions.
  env: []
  volumes: []
  volumeMounts: []
  labels: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  # [default: spread over machines if possible]
  topologySpreadConstraints: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""

sessions:
  # Namespace for sessions alone [default: NAMESPACE-NAME-sessions, or NAME-sessions if both are equal]
  namespace: ""
  # If false, and for the output of `helm template`, create the namespace yourself, with the label
  # pod-security.kubernetes.io/enforce.
  createNamespace: true
  # If false, `helm uninstall` deletes the namespace with all sessions and their homes. So does an upgrade that changes
  # `namespace`, or turns off `createNamespace` or the agent.
  keepNamespace: true
  # `restricted`, or `baseline` to allow root inside containers.
  podSecurity: restricted
  # Patch of the pods of all sessions, such as {spec: {nodeSelector: {pool: sessions}}}.
  podTemplate: {}
  # Permissions for this patch and those of templates, such as [claim=datasets, secret=registry, service-account=analyst].
  allow: []
  # Largest claim that the namespace accepts, and so the largest disk limit of a session. `null` disables it.
  maxClaimSize: 100Gi
  # Opens sessions in browsers at https://SESSION.DOMAIN, such as apps.example.org. Needs a wildcard DNS record.
  domain: ""
  # Limits of all sessions together, as under `hard` in a ResourceQuota. `null` disables it.
  resourceQuota:
    pods: 500
    persistentvolumeclaims: 1000
    requests.storage: 10Ti
    services.loadbalancers: 0
    services.nodeports: 0
  # Limits of each session's container, as in a LimitRange. `null` disables it.
  limitRange:
    # Files outside of the home. Kubernetes evicts a pod that has more, which deletes them.
    default: {ephemeral-storage: 10Gi}
    defaultRequest: {ephemeral-storage: 64Mi}

# Certificates that the nodes issue and renew themselves.
certificates:
  # Further names and addresses at which clients reach the nodes, without wildcards.
  extraNames: []
  extraAddresses: []

# Names of your own Secrets, in place of generated ones.
existingSecrets:
  # Keys: admin.token, ca.pem, ca.key. With `nodes`, cluster.secret replaces ca.key.
  cluster: ""
  # Your own certificate for each pod, such as [regent-0, regent-1, regent-2]. Keys: tls.crt, tls.key
  nodes: []
  # Replaces the Job that requests the agent's token. Keys: token, ca.pem
  agent: ""

# The Service NAME-api, for clients.
service:
  type: ClusterIP
  annotations: {}

# Routes `host` and the wildcard of `sessions.domain` to the nodes, over TLS.
ingress:
  enabled: false
  className: ""
  # Host name of the API and the console, such as regent.example.org.
  host: ""
  # Secret with a certificate for both names [default: the controller's certificate]
  tlsSecret: ""
  # Secret with the cluster's CA as ca.crt, for the controller. Required with `existingSecrets.cluster`.
  caSecret: ""
  # Addresses or networks of the controller's pods. Without them, all users share one limit of failed logins.
  trustedProxies: []
  # Added to the annotations for ingress-nginx, which they can override.
  annotations: {}

# Only nodes can connect to the peer port. The policies of the agent and the sessions always exist.
networkPolicy:
  enabled: true
  # Peers of a NetworkPolicy that can connect to the API, besides the pods of this release. Clients that are not pods need
  # an ipBlock here [default: all pods except sessions]
  apiFrom:

# Lets the Prometheus Operator scrape the nodes.
serviceMonitor:
  enabled: false
  interval: 15s
  # Labels by which your Prometheus selects the object, such as {release: prometheus}.
  labels: {}

# The alerts of files/regent-rules.yml, as a PrometheusRule. Needs `serviceMonitor`.
prometheusRules:
  enabled: false
  labels: {}

# DNS settings of all pods of the release.
dnsConfig: {}
