# A Jupyter notebook, for agents with the runtime `process`.
#   sudo regent template install notebook
metadata:
  name: notebook
spec:
  displayName: Jupyter notebook
  description: The classic interface of Jupyter, with one notebook in each tab.
  category: Data
  tags: [python]
  icon: icons/notebook.svg
  requires: [jupyter-notebook, regent-guard-port]
  persistentHome: true
  # Downloads that browsers and package managers fetch again.
  saveExclude: [/.cache/pip, /.cache/uv, /.cache/yarn, /.cache/go-build, /.cache/chromium, /.cache/mozilla, /.npm/_cacache, /.cargo/registry]
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      PATH=/opt/jupyter/bin:$PATH
      # Regent has already authenticated the user, and the guard keeps other web pages out. The path of a socket has at most 107 bytes,
      # so it cannot be in the home.
      run=$(mktemp -d /tmp/jupyter.XXXXXX)
      regent-guard-port "$PORT" "$run/http" &
      # Sessions are root if `regent dev` runs as root.
      exec jupyter-notebook --no-browser --allow-root --ServerApp.sock="$run/http" \
        --IdentityProvider.token= --ServerApp.allow_remote_access=True
  ports:
    - {name: http, containerPort: 8888}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 100m, memory: 1Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
