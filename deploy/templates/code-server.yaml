# VS Code in the browser, for agents with the runtime `process`. `code-server` and its `node` must be in the PATH of the agent:
#   micromamba create --prefix /opt/code-server --channel conda-forge code-server
metadata:
  name: code-server
spec:
  displayName: code-server
  description: A code editor with a terminal, in the browser.
  category: Development
  tags: [editor, vscode]
  icon: icons/code.svg
  persistentHome: true
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      # Regent has already authenticated the user. The path of a socket has at most 107 bytes, so it cannot be in the home.
      # By default, the package of conda-forge keeps extensions in its own folder, which all users share.
      mkdir -p "$HOME/project"
      exec code-server --auth none --bind-addr "127.0.0.1:$PORT" --disable-telemetry --disable-update-check \
        --disable-workspace-trust --extensions-dir "$HOME/.local/share/code-server/extensions" \
        --session-socket "$(mktemp -u /tmp/code-server.XXXXXXXX)" "$HOME/project"
  ports:
    - {name: http, containerPort: 8080}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 250m, memory: 2Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
