# Adds a node to the cluster of ../kubernetes, as the replacement of a node with a lost claim.
#
#   kubectl -n regent create secret tls regent-4 --cert=cluster/node-4/node.pem --key=cluster/node-4/node.key
#   regent cluster add | kubectl -n regent create secret generic regent-4-join --from-file=join=/dev/stdin
#   kubectl apply -k deploy/kubernetes-join
#
# docs/operations/install-kubernetes.md describes all steps. For another node, replace 4 by the next number in a copy of
# node.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - node.yaml
