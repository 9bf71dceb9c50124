# Replaces node 3, which lost its volume, by node 4. From now on, pass this file after compose.yaml to every command.
#
#   docker-compose -f deploy/compose/compose.yaml -f deploy/compose/join.yaml up -d node-4
#
# The first start reads the join token from REGENT_CLUSTER/join-4. Node ids are never reused: replace 4 by the next
# number for another node. docs/operate/install-compose.md describes all steps.
version: "3.8"

services:
  # No longer started.
  node-3:
    profiles: [lost]

  node-4:
    image: ${REGENT_IMAGE:-regent:0.2.0}
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 20s
    command: [server]
    env_file: nodes.env
    environment:
      REGENT_NODE_ID: "4"
      REGENT_JOIN_TOKEN_FILE: /etc/regent/join
      REGENT_ADVERTISE_PEER: node-4:7000
      REGENT_ADVERTISE_HTTP: https://node-4:8000
    volumes:
      - node-4:/data
      - ${REGENT_CLUSTER:-./cluster}/join-4:/etc/regent/join:ro

  agent:
    environment:
      REGENT_SERVERS: https://node-1:8000,https://node-2:8000,https://node-4:8000

volumes:
  node-4:
