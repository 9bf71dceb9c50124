# JupyterLab, for agents with the runtime `process`. `jupyter` must be in the PATH of the agent:
#   python3 -m venv /opt/jupyter && /opt/jupyter/bin/pip install jupyterlab
metadata:
  name: jupyterlab
spec:
  displayName: JupyterLab
  description: Notebooks, terminals and files in the browser.
  category: Data
  tags: [python, notebook]
  icon: icons/flask.svg
  persistentHome: true
  command: [sh, -ec]
  args:
    - |
      # Regent has already authenticated the user. Sessions are root if `regent dev` runs as root.
      exec jupyter lab --no-browser --allow-root --ip 127.0.0.1 --port "$PORT" \
        --IdentityProvider.token= --ServerApp.allow_remote_access=True
  ports:
    - {name: http, containerPort: 8888}
  defaultResources: {memory: 1Gi}
