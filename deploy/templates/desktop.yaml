# A desktop in the browser, for agents with the runtime `process`. Their machines need Debian's packages
# tigervnc-standalone-server, novnc, websockify and xterm. Replace xterm by the session manager of your desktop.
metadata:
  name: desktop
spec:
  displayName: Desktop
  description: An X terminal on a remote screen, in the browser.
  category: Desktops
  tags: [vnc]
  icon: icons/screen.svg
  persistentHome: true
  onHostLost: restore
  command: [sh, -ec]
  args:
    - |
      mkdir -p "$HOME/web"
      ln -sfn /usr/share/novnc/* "$HOME/web/"
      page='vnc.html?autoconnect=1&resize=remote&reconnect=1&reconnect_delay=500'
      echo "<meta http-equiv='refresh' content='0; url=$page'>" > "$HOME/web/index.html"

      # The X server chooses a free display and writes its number to descriptor 3.
      rm -f "$HOME/display"
      mkfifo "$HOME/display"
      Xtigervnc -displayfd 3 -SecurityTypes None -rfbport -1 -rfbunixpath "$HOME/vnc" 3> "$HOME/display" &
      read -r display < "$HOME/display"
      DISPLAY=:$display xterm -geometry 200x60+0+0 -bg navy -fg white &

      exec websockify --web "$HOME/web" --unix-target "$HOME/vnc" "127.0.0.1:$PORT"
  ports:
    - {name: http, containerPort: 6080}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 100m, memory: 1Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
