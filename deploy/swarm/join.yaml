# Replaces node 3, which lost its volume, by node 4. From now on, pass this file after stack.yaml to every deployment.
#
#   docker node update --label-add regent.node-4=yes MACHINE
#   docker stack deploy -c deploy/swarm/stack.yaml -c deploy/swarm/join.yaml regent
#
# The first start reads the join token from REGENT_CLUSTER/join-4. Node ids are never reused: replace 4 by the next
# number for another node. docs/operate/install-swarm.md describes all steps.
version: "3.8"

services:
  # No longer started.
  node-3:
    deploy:
      replicas: 0

  node-4:
    image: ${REGENT_IMAGE:-regent:0.2.0}
    command: [server]
    env_file: nodes.env
    environment:
      REGENT_NODE_ID: "4"
      REGENT_JOIN_TOKEN_FILE: /etc/regent/join
      REGENT_ADVERTISE_PEER: node-4:7000
      REGENT_ADVERTISE_HTTP: https://node-4:8000
    read_only: true
    cap_drop: [ALL]
    stop_grace_period: 20s
    volumes: ["node-4:/data"]
    secrets:
      - {source: node-4-join, target: /etc/regent/join, uid: "65532", gid: "65532", mode: 0400}
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: ["node.labels.regent.node-4 == yes"]}
      # Stop the old container first, because only one process can open the data.
      update_config: {order: stop-first, failure_action: rollback}

volumes:
  node-4:

secrets:
  node-4-join:
    name: regent-node-4-join
    file: ${REGENT_CLUSTER:-../cluster}/join-4
