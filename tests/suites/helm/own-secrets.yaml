# Values for Secrets that the user creates. deploy/kubernetes/agent.yaml has them too.
existingSecrets:
  cluster: regent-cluster
  nodes: [regent-0, regent-1, regent-2]
  agent: regent-agent
# Only the chart limits ephemeral storage.
agent:
  resources: {requests: {ephemeral-storage: null}, limits: {ephemeral-storage: null}}
