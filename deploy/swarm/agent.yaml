# Adds an agent with three replicas, of which exactly one leads, to the stack of stack.yaml. Register the agent first,
# because it needs a token.
#
#   docker node update --label-add regent.agent=yes MACHINE     # one machine without a node; its engine runs the sessions
#   docker stack deploy -c deploy/swarm/stack.yaml -c deploy/swarm/agent.yaml regent
#
# All replicas use the same engine and volume, so they run on one machine. Each is named after the slot of its task.
#
# Settings are in agent.env. REGENT_CLUSTER/agent contains the agent's token and the CA certificate; increase
# REGENT_AGENT_FILES after changing them. DOCKER_GROUP is the group of the engine's socket: `stat -c %g
# /var/run/docker.sock`.
version: "3.8"

services:
  # Access to the engine's socket is equivalent to root, so label a machine that runs no node.
  agent:
    image: ${REGENT_IMAGE:-regent:0.2.0}
    command: [agent, run]
    user: "65532:${DOCKER_GROUP:-999}"
    env_file: agent.env
    environment:
      REGENT_REPLICA: slot-{{.Task.Slot}}
    read_only: true
    cap_drop: [ALL]
    stop_grace_period: 20s
    volumes:
      - agent:/data
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock
    secrets:
      - {source: agent-token, target: /etc/regent/agent.token, uid: "65532", gid: "65532", mode: 0400}
      - {source: agent-ca, target: /etc/regent/ca.pem, uid: "65532", gid: "65532", mode: 0400}
    deploy:
      replicas: ${REGENT_AGENT_REPLICAS:-3}
      endpoint_mode: dnsrr
      placement: {constraints: ["node.labels.regent.agent == yes"]}
      # Update one replica at a time. Another one takes over the lead, and sessions keep running.
      update_config: {parallelism: 1, order: stop-first}

volumes:
  agent:

secrets:
  agent-token:
    name: regent-agent-token.${REGENT_AGENT_FILES:-1}
    file: ${REGENT_CLUSTER:-../cluster}/agent/agent.token
  agent-ca:
    name: regent-agent-ca.${REGENT_AGENT_FILES:-1}
    file: ${REGENT_CLUSTER:-../cluster}/agent/ca.pem
