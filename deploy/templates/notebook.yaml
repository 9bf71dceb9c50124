# A Jupyter notebook, for agents with the runtime `process`. `jupyter` must be in the PATH of the agent:
#   python3 -m venv /opt/jupyter && /opt/jupyter/bin/pip install notebook
metadata:
  name: notebook
spec:
  displayName: Jupyter notebook
  description: The classic interface of Jupyter, with one notebook in each tab.
  category: Data
  tags: [python]
  icon: icons/notebook.svg
  persistentHome: true
  command: [sh, -ec]
  args:
    - |
      # Regent has already authenticated the user, so the notebook needs no token of its own.
      # Sessions are root if `regent dev` runs as root.
      exec jupyter notebook --no-browser --allow-root --ip 127.0.0.1 --port "$PORT" \
        --IdentityProvider.token= --ServerApp.allow_remote_access=True
  ports:
    - {name: http, containerPort: 8888}
  defaultResources: {memory: 1Gi}
