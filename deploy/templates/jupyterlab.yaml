# JupyterLab, for agents with the runtime `process`. Install it on their machines, or put `jupyter` in their PATH:
#   python3 -m venv --system-site-packages /opt/jupyter && /opt/jupyter/bin/pip install jupyterlab
# With --system-site-packages, `%pip install` puts further packages into the user's home.
metadata:
  name: jupyterlab
spec:
  displayName: JupyterLab
  description: Notebooks, terminals and files in the browser.
  category: Data
  tags: [python, notebook]
  icon: icons/flask.svg
  persistentHome: true
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      PATH=/opt/jupyter/bin:$PATH
      # Regent has already authenticated the user. Sessions are root if `regent dev` runs as root.
      exec jupyter lab --no-browser --allow-root --ip 127.0.0.1 --port "$PORT" \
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
