# Three nodes as a Docker Swarm stack. agent.yaml adds an agent, and join.yaml replaces a lost node.
#
#   docker node update --label-add regent.node-1=yes MACHINE     # also node-2 and node-3, each on its own machine
#   REGENT_CLUSTER=/path/to/cluster docker stack deploy -c deploy/swarm/stack.yaml regent
#
# Each node is a separate service that is bound to one machine, because its volume is there and the cluster rejects a
# node that has lost its data. `endpoint_mode: dnsrr` resolves a node's name to its container without a load balancer.
# Settings are in nodes.env.
#
# REGENT_CLUSTER/nodes contains the first CA and admin token. Keep these files unchanged: Swarm secrets are immutable.
version: "3.8"

# Settings that create the cluster. Nodes that are added later need only a join token.
x-first-start: &first-start
  REGENT_MEMBERS: 1=node-1:7000,2=node-2:7000,3=node-3:7000
  REGENT_TLS_CA: /etc/regent/ca.pem
  REGENT_TLS_CA_KEY: /etc/regent/ca.key
  REGENT_BOOTSTRAP_TOKEN_FILE: /etc/regent/admin.token

x-own: &own {uid: "65532", gid: "65532", mode: 0400}

x-node: &node
  image: ${REGENT_IMAGE:-regent:0.2.0}
  command: [server]
  env_file: nodes.env
  read_only: true
  cap_drop: [ALL]
  stop_grace_period: 20s
  secrets:
    - {<<: *own, source: ca-cert, target: /etc/regent/ca.pem}
    - {<<: *own, source: ca-key, target: /etc/regent/ca.key}
    - {<<: *own, source: admin-token, target: /etc/regent/admin.token}

services:
  node-1:
    <<: *node
    environment:
      <<: *first-start
      REGENT_NODE_ID: "1"
      REGENT_ADVERTISE_PEER: node-1:7000
      REGENT_ADVERTISE_HTTP: https://node-1:8000
    volumes: ["node-1:/data"]
    deploy: &deploy
      endpoint_mode: dnsrr
      placement: {constraints: ["node.labels.regent.node-1 == yes"]}
      # Stop the old container first, because only one process can open the data.
      update_config: {order: stop-first, failure_action: rollback}

  node-2:
    <<: *node
    environment:
      <<: *first-start
      REGENT_NODE_ID: "2"
      REGENT_ADVERTISE_PEER: node-2:7000
      REGENT_ADVERTISE_HTTP: https://node-2:8000
    volumes: ["node-2:/data"]
    deploy:
      <<: *deploy
      placement: {constraints: ["node.labels.regent.node-2 == yes"]}

  node-3:
    <<: *node
    environment:
      <<: *first-start
      REGENT_NODE_ID: "3"
      REGENT_ADVERTISE_PEER: node-3:7000
      REGENT_ADVERTISE_HTTP: https://node-3:8000
    volumes: ["node-3:/data"]
    deploy:
      <<: *deploy
      placement: {constraints: ["node.labels.regent.node-3 == yes"]}

volumes:
  node-1:
  node-2:
  node-3:

secrets:
  ca-cert:
    file: ${REGENT_CLUSTER:-../cluster}/nodes/ca.pem
  ca-key:
    file: ${REGENT_CLUSTER:-../cluster}/nodes/ca.key
  admin-token:
    file: ${REGENT_CLUSTER:-../cluster}/nodes/admin.token
