# VS Code in the browser.
#   sudo regent template install code-server
metadata:
  name: code-server
spec:
  displayName: code-server
  description: A code editor with a terminal, in the browser.
  category: Development
  tags: [editor, vscode]
  icon: icons/code.svg
  baseImage: localhost/regent/code-server
  security: {runAsUser: 1000}
  requires: [code-server, regent-guard-port]
  persistentHome: true
  # Downloads that browsers and package managers fetch again.
  saveExclude: [/.cache/pip, /.cache/uv, /.cache/yarn, /.cache/go-build, /.cache/chromium, /.cache/mozilla, /.npm/_cacache, /.cargo/registry]
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      # Regent has already authenticated the user, and the guard keeps other web pages out. The path of a socket has at most 107 bytes,
      # so it cannot be in the home.
      run=$(mktemp -d /tmp/code-server.XXXXXX)
      regent-guard-port "${PORT:-8080}" "$run/http" &
      # By default, the package of conda-forge keeps extensions in its own folder, which all users share.
      mkdir -p "$HOME/project"
      exec code-server --auth none --socket "$run/http" --disable-telemetry --disable-update-check \
        --disable-workspace-trust --extensions-dir "$HOME/.local/share/code-server/extensions" \
        --session-socket "$run/session" "$HOME/project"
  ports:
    - {name: http, containerPort: 8080, viewer: app}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 250m, memory: 2Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
