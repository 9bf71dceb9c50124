# Three nodes and an agent with three replicas in the namespace `regent`. Requires Kubernetes 1.34.
#
#   kubectl create namespace regent
#   kubectl -n regent create secret generic regent-cluster --from-file=cluster.secret --from-file=admin.token --from-file=ca/ca.pem
#   kubectl -n regent create secret tls regent-0 --cert=node-1/node.pem --key=node-1/node.key       # and regent-1, regent-2
#   kubectl apply -k deploy/kubernetes
#
# The agent's pods start once the secret with its token exists. docs/operations/install-kubernetes.md has the commands.
# The other files are generated from the Helm chart: adapt them with an overlay, or in a copy.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - nodes.yaml
  - disruption.yaml
  - agent.yaml
