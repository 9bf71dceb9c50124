# JupyterLab.
#   sudo regent template install jupyterlab
metadata:
  name: jupyterlab
spec:
  displayName: JupyterLab
  description: Notebooks, terminals and files in the browser.
  category: Data
  tags: [python, notebook]
  icon: icons/flask.svg
  baseImage: localhost/regent/jupyterlab
  security: {runAsUser: 1000}
  requires: [jupyter-lab, regent-guard-port]
  persistentHome: true
  # Downloads that browsers and package managers fetch again.
  saveExclude: [/.cache/pip, /.cache/uv, /.cache/yarn, /.cache/go-build, /.cache/chromium, /.cache/mozilla, /.npm/_cacache, /.cargo/registry]
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      cd
      PATH=/opt/jupyter/bin:$PATH
      # Regent has already authenticated the user, and the guard keeps other web pages out. The path of a socket has at most 107 bytes,
      # so it cannot be in the home.
      run=$(mktemp -d /tmp/jupyter.XXXXXX)
      regent-guard-port "${PORT:-8888}" "$run/http" &
      # Sessions are root if `regent dev` runs as root.
      exec jupyter-lab --no-browser --allow-root --ServerApp.sock="$run/http" \
        --IdentityProvider.token= --ServerApp.allow_remote_access=True
  ports:
    - {name: http, containerPort: 8888, viewer: app}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 100m, memory: 1Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
