# Adapts the chart to the test cluster, which has one machine and small volumes, and enables the optional objects.
image: {tag: new}
jobImage: regent-test-curl:1
nodes:
  antiAffinity: preferred
  storage: {size: 1Gi, className: manual}
  # For busy machines.
  extraArgs: [--election-timeout=3s]
  # cases.sh adds the volume.
  volumeMounts: [{name: backups, mountPath: /backups}]
  env: [{name: REGENT_BACKUP_DIR, value: /backups}]
  podLabels: {team: platform}
  topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway}]
agent:
  replicas: 2
  extraArgs: [--kubernetes-home-size=1Gi, --lease-ttl=15s]
sessions:
  domain: apps.example.org
  podTemplate: {spec: {imagePullSecrets: [{name: registry}]}}
  allow: [secret=registry]
ingress: {enabled: true, host: regent.example.org, trustedProxies: [192.0.2.0/24]}
networkPolicy:
  apiFrom: [{ipBlock: {cidr: 198.18.0.0/15}}]
