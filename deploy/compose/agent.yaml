# The agent on a machine without nodes. Access to the engine's socket is equivalent to root on that machine. On a
# machine with nodes, a compromised agent could read their secrets; here it can access only its own token and sessions.
#
#   export REGENT_SERVERS=https://10.0.0.1:8000 REGENT_CLUSTER=$PWD/cluster DOCKER_GROUP=$(stat -c %g /var/run/docker.sock)
#   docker-compose -f deploy/compose/agent.yaml up -d
#
# REGENT_CLUSTER/agent contains the agent's token and the CA certificate. It must belong to the user 65532. Other
# settings are in agent.env.
version: "3.8"

services:
  agent:
    image: ${REGENT_IMAGE:-regent:0.2.0}
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 20s
    command: [agent, run]
    user: "65532:${DOCKER_GROUP:-999}"
    env_file: agent.env
    environment:
      REGENT_SERVERS: ${REGENT_SERVERS:?the URL of a node, such as https://10.0.0.1:8000}
    volumes:
      - agent:/data
      - ${REGENT_CLUSTER:-./cluster}/agent:/etc/regent:ro
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock

volumes:
  agent:
