# Runs node 1 alone as the new cluster that `regent cluster recover` or `restore` created in the volume `recovered`.
# From now on, pass this file after compose.yaml to every command. docs/operate/install-compose.md describes all steps.
version: "3.8"

services:
  node-1:
    environment:
      REGENT_MEMBERS: 1=node-1:7000
      # A subfolder, because the recovery renames a temporary folder to this path, which is impossible for a volume's
      # root.
      REGENT_DATA: /recovered/node
    # The old volume stays at /data, because it has the saves of homes. If that of node 2 is left, add "node-2:/data".
    volumes: ["recovered:/recovered"]

  # No longer started. Their volumes belong to the old cluster, and the new one rejects them.
  node-2:
    profiles: [lost]
  node-3:
    profiles: [lost]

volumes:
  recovered:
