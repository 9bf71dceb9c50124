# Values of the plain manifests in deploy/kubernetes and deploy/kubernetes-join.
existingSecrets:
  cluster: regent-cluster
  nodes: {1: regent-0, 2: regent-1, 3: regent-2, 4: regent-4}
  agent: regent-agent
# Administrators apply the manifest of a joined node separately, so it never restarts together with another node.
nodes: {joinedUpdateStrategy: RollingUpdate}
# Would add an annotation that only Helm reads.
sessions: {keepNamespace: false}
