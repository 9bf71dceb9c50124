# Three nodes and an agent on one machine, for docker-compose 1.29 and `docker compose`.
#
# The cluster survives the loss of one node's container or volume, but not the loss of the machine. See
# docs/operate/install-systemd.md for an installation on three machines. The agent has access to the engine's
# socket, which is equivalent to root, so it can read the secrets of all nodes. Use this file for trials only;
# agent.yaml runs the agent on another machine.
#
# Variables:
#   REGENT_CLUSTER  folder with the subfolders `nodes` and `agent`, which must belong to user 65532.
#   DOCKER_GROUP    group of the engine's socket: `stat -c %g /var/run/docker.sock`
#
# Other files:
#   nodes.env, agent.env  settings
#   join.yaml             replaces a lost node
#   recovered.yaml        continues with the only volume that is left
version: "3.8"

x-regent: &regent
  image: ${REGENT_IMAGE:-regent:0.2.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # Longer than the graceful shutdown of a node or agent.
  stop_grace_period: 20s

# Settings that create the cluster. Nodes that are added later need only a join token.
x-first-start: &first-start
  REGENT_MEMBERS: 1=node-1:7000,2=node-2:7000,3=node-3:7000
  REGENT_TLS_CA: /etc/regent/ca.pem
  REGENT_TLS_CA_KEY: /etc/regent/ca.key
  REGENT_BOOTSTRAP_TOKEN_FILE: /etc/regent/admin.token

services:
  node-1:
    <<: *regent
    command: [server]
    env_file: nodes.env
    environment:
      <<: *first-start
      REGENT_NODE_ID: "1"
      REGENT_ADVERTISE_PEER: node-1:7000
      REGENT_ADVERTISE_HTTP: https://node-1:8000
      REGENT_TLS_HOSTS: ${REGENT_ADDRESS:-127.0.0.1}
    volumes:
      - node-1:/data
      - ${REGENT_CLUSTER:-./cluster}/nodes:/etc/regent:ro
    # Clients connect to https://localhost:8000. Any node can serve all requests. To let agents on other machines
    # connect, set REGENT_ADDRESS to this machine's address.
    ports: ["${REGENT_ADDRESS:-127.0.0.1}:${REGENT_PORT:-8000}:8000"]

  node-2:
    <<: *regent
    command: [server]
    env_file: nodes.env
    environment:
      <<: *first-start
      REGENT_NODE_ID: "2"
      REGENT_ADVERTISE_PEER: node-2:7000
      REGENT_ADVERTISE_HTTP: https://node-2:8000
    volumes:
      - node-2:/data
      - ${REGENT_CLUSTER:-./cluster}/nodes:/etc/regent:ro

  node-3:
    <<: *regent
    command: [server]
    env_file: nodes.env
    environment:
      <<: *first-start
      REGENT_NODE_ID: "3"
      REGENT_ADVERTISE_PEER: node-3:7000
      REGENT_ADVERTISE_HTTP: https://node-3:8000
    volumes:
      - node-3:/data
      - ${REGENT_CLUSTER:-./cluster}/nodes:/etc/regent:ro

  # Runs sessions as containers of this engine. Access to the socket is equivalent to root on this machine.
  agent:
    <<: *regent
    command: [agent, run]
    user: "65532:${DOCKER_GROUP:-999}"
    env_file: agent.env
    volumes:
      - agent:/data
      - ${REGENT_CLUSTER:-./cluster}/agent:/etc/regent:ro
      - ${DOCKER_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock

volumes:
  node-1:
  node-2:
  node-3:
  agent:
