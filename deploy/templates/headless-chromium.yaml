# A browser for scripts, for agents with the runtime `process`.
#   sudo regent template install headless-chromium
#   regent session port-forward NAME 9222
# Clients of the DevTools protocol then connect to 127.0.0.1:9222.
metadata:
  name: headless-chromium
spec:
  displayName: Headless Chromium
  description: A browser without a window, controlled through the DevTools protocol.
  category: Automation
  tags: [browser, testing]
  icon: icons/globe.svg
  requires: [chromium]
  command: [sh, -ec]
  args:
    - |
      # The port of DevTools has no password, and Chromium cannot use a Unix socket.
      [ -z "${REGENT_PORT_GUARD:-}" ] || { echo "other Unix users could control this browser: use an agent with --isolation sandbox" >&2; exit 1; }
      # Chromium cannot build its own sandbox inside that of the session. TMPDIR must be short enough for the path of a socket.
      TMPDIR=/tmp exec chromium --headless --no-sandbox --remote-debugging-port="$PORT" --user-data-dir="$HOME/profile" about:blank
  ports:
    # Chromium refuses other host names, and the WebSockets of web pages.
    - {name: devtools, containerPort: 9222, host: "localhost:9222"}
  defaultResources: {cpu: "2", cpuRequest: 250m, memory: 2Gi, disk: 2Gi}
  idleTimeout: 15m
  stopAfter: 1h
