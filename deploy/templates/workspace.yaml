# One home and one environment for JupyterLab, VS Code, a desktop and terminals: see docs/reference/workspace.md.
#   sudo regent template install workspace
metadata:
  name: workspace
spec:
  displayName: Workspace
  description: Notebooks, an editor, a desktop and terminals, all with your files.
  category: Development
  tags: [jupyter, python, vscode, xfce, ssh]
  icon: icons/code.svg
  baseImage: localhost/regent/workspace
  security: {runAsUser: 1000}
  requires: [/opt/workspace/bin/pip]
  persistentHome: true
  # Downloads that browsers and package managers fetch again.
  saveExclude: [/.cache/pip, /.cache/uv, /.cache/yarn, /.cache/go-build, /.cache/chromium, /.cache/mozilla, /.npm/_cacache, /.cargo/registry,
    /.local/share/mamba/pkgs]
  onHostLost: restore
  restart: on-failure
  hibernate: pause
  stopTimeout: 30s
  env:
    - {name: PATH, value: &path "$(HOME)/.local/bin:/opt/workspace/bin:$(HOME)/.local/share/mamba/bin:/usr/local/bin:/usr/bin:/bin:/usr/sbin"}
    # /etc/profile replaces PATH. A file from install.sh then restores it from this copy.
    - {name: WORKSPACE_PATH, value: *path}
    - {name: NPM_CONFIG_PREFIX, value: "$(HOME)/.local"}
    - {name: MAMBA_ROOT_PREFIX, value: "$(HOME)/.local/share/mamba"}
  # The tools are the commands of the ports. This program only keeps the session alive.
  command: [bash, -c]
  args:
    - |
      # A running kernel finds new packages only if their folder existed at its start.
      mkdir -p "$(/opt/workspace/bin/python -E -m site --user-site)"
      # In a container, only this program gets SIGTERM. The desktop needs it, to let its browser save the profile.
      pid_file=/tmp/desktop-of-$REGENT_SESSION.pid
      rm -f "$pid_file"
      trap '[ -s "$pid_file" ] && pkill -F "$pid_file" -x bash && pidwait -F "$pid_file"; exit 0' TERM
      while :; do
        sleep infinity &
        wait
      done
  # The numbers leave the usual ports to the user's own servers.
  ports:
    - name: jupyterlab
      displayName: JupyterLab
      containerPort: 7101
      viewer: app
      requires: [jupyter-lab]
      command:
        - bash
        - -c
        # Prepares a tool, and runs the script in the next argument. The tool must listen at the socket $run/http.
        - &prepare |
          # The path of a socket has at most 107 bytes, so it cannot be in the home.
          run=$(mktemp -d /tmp/tool.XXXXXX) || exit
          # Regent has already authenticated the user, and the guard keeps other web pages out.
          regent-guard-port "$PORT" "$run/http" &

          # Take only the variables and the umask of ~/.profile. It may start another shell, hang, or replace PATH.
          timeout --foreground -s KILL 30 bash -lc '(umask -p; export -p) > "$0"' "$run/profile"
          . "$run/profile" 2> /dev/null || echo "~/.profile did not run to its end; the tool starts without its variables"
          rm -f "$run/profile"
          [[ $PATH = *"$WORKSPACE_PATH"* ]] || PATH=$PATH:$WORKSPACE_PATH
          unset PORT
          set -e
          cd
          eval "$0"
        - |
          # Sessions are root if `regent dev` runs as root.
          exec jupyter-lab --no-browser --allow-root --ServerApp.sock="$run/http" \
            --IdentityProvider.token= --ServerApp.allow_remote_access=True
    - name: editor
      displayName: Editor
      containerPort: 7102
      viewer: app
      requires: [code-server]
      command:
        - bash
        - -c
        - *prepare
        - |
          # The chat would fill a third of the window, and needs an account elsewhere. Extensions ignore --disable-telemetry.
          settings=.local/share/code-server/User/settings.json
          [ -e $settings ] || echo '{"chat.disableAIFeatures": true, "telemetry.telemetryLevel": "off"}' |
            install -D -m 644 /dev/stdin $settings || true
          # By default, the package of conda-forge keeps extensions in its own folder, which all users share.
          # A tab can reconnect for a day, which is longer than a pause lasts.
          exec code-server --auth none --socket "$run/http" --disable-telemetry --disable-update-check \
            --disable-workspace-trust --extensions-dir "$HOME/.local/share/code-server/extensions" \
            --reconnection-grace-time 86400 --session-socket "$run/session" "$HOME"
    - name: desktop
      displayName: Desktop
      containerPort: 7103
      viewer: screen
      requires: [selkies, xfce4-session]
      command:
        - bash
        - -c
        - *prepare
        - |
          # Sockets, caches and defaults stay outside of the home.
          export XDG_RUNTIME_DIR=$run XDG_CACHE_HOME=$run/cache TMPDIR=$run PULSE_COOKIE=$run/cookie LANG=${LANG:-C.UTF-8}
          mkdir -p Downloads

          # The tab sets the size, up to that of -screen. At a stop, the screen must outlast the programs that use it.
          read -r display < <(exec env --block-signal=TERM Xvfb -displayfd 1 -screen 0 5120x3840x24 -nolisten tcp -noreset -s 0)
          screen=$!
          export DISPLAY=:$display
          selkies resize 1280x720
          xdotool mousemove 640 360
          HOME=$run pulseaudio -n --exit-idle-time=-1 --high-priority=no --realtime=no --log-level=error \
            -L module-native-protocol-unix -L 'module-null-sink sink_name=output rate=48000' &

          # The dual mode and the apps would contact other servers.
          # With its sharing, Selkies shows the screen to several tabs at once.
          # Without the streaming mode, a still picture is not encoded. A tab that has missed a change gets it with the next keyframe.
          env HOME="$run" selkies --unix-socket "$run/http" --enable-basic-auth false --enable-dual-mode false \
            --ui-sidebar-show-apps false --video-streaming-mode false --framerate 30 --file-manager-path "$HOME/Downloads" \
            --ui-title Desktop --ui-sidebar-show-sharing false --second-screen false --gamepad-enabled false --printing-enabled false \
            --ui-sidebar-show-gamepads false --ui-sidebar-show-webcam false --keyframe-interval 5 &
          stream=$!

          # Defaults of Xfce. The user's own settings override them.
          export XDG_CONFIG_DIRS=$run:/etc/xdg XDG_CURRENT_DESKTOP=XFCE XDG_MENU_PREFIX=xfce-
          export ICEAUTHORITY=$run/ice NO_AT_BRIDGE=1 SHELL=/bin/bash
          defaults=$run/xfce4/xfconf/xfce-perchannel-xml
          mkdir -p "$defaults" "$run/autostart" "$run/xfce4/whiskermenu"
          channel() { echo "<channel name='$1' version='1.0'>$(cat)</channel>" > "$defaults/$1.xml"; }
          key() { echo "<property name='$1' type='$2' value='$3'>${*:4}</property>"; }
          group() { echo "<property name='$1' type='empty'>${*:2}</property>"; }
          list() { echo "<property name='$1' type='array'>$(printf "<value type='$2' value='%s'/>" "${@:3}")</property>"; }
          launcher() { key "$1" string launcher "$(list items string "$2.desktop")"; }
          group Net "$(key ThemeName string Greybird; key IconThemeName string elementary-xfce)" | channel xsettings
          group general "$(key theme string Greybird; key use_compositing bool false; key workspace_count int 1)" | channel xfwm4
          group startup "$(group gpg-agent "$(key enabled bool false)")" | channel xfce4-session
          image=$(group workspace0 "$(key last-image string /usr/share/backgrounds/greybird.svg; key image-style int 5)")
          group backdrop "$(group screen0 "$(group monitorscreen "$image"; group monitorselkies-primary "$image")")" | channel xfce4-desktop
          channel xfce4-panel << END
            $(key configver int 2)
            <property name="panels" type="array"><value type="int" value="1"/>
              $(group panel-1 "$(key position string 'p=8;x=0;y=0'; key position-locked bool true; key length uint 100
                key size uint 36; key icon-size uint 24; list plugin-ids int {1..7})")
            </property>
            $(group plugins "$(key plugin-1 string whiskermenu; launcher plugin-2 xfce4-terminal; launcher plugin-3 thunar
              launcher plugin-4 chromium; key plugin-5 string tasklist
              key plugin-6 string separator "$(key expand bool true; key style uint 0)"; key plugin-7 string clock)")
          END
          printf '%s\n' favorites=chromium.desktop,thunar.desktop,xfce4-terminal.desktop,org.xfce.mousepad.desktop menu-height=380 \
            show-command-lockscreen=false > "$run/xfce4/whiskermenu/defaults.rc"
          printf '%s\n' TerminalEmulator=xfce4-terminal WebBrowser=chromium > "$run/xfce4/helpers.rc"
          printf '%s\n' '[Desktop Entry]' Hidden=true | tee "$run"/autostart/{pulseaudio,xdg-user-dirs,xscreensaver}.desktop > /dev/null

          # Chromium cannot build its own sandbox inside that of the session. --test-type hides its warning about that.
          if chromium=$(command -v chromium); then
            mkdir "$run/bin" "$run/applications"
            printf '#!/bin/sh\nexec %s "$@"\n' "$chromium --no-sandbox --test-type --no-first-run --restore-last-session \
              --hide-crash-restore-bubble --password-store=basic --disable-component-update --disable-gpu-shader-disk-cache \
              --disable-smooth-scrolling --log-level=3" > "$run/bin/chromium"
            chmod +x "$run/bin/chromium"
            sed 's|^Exec=/usr/bin/|Exec=|' /usr/share/applications/chromium.desktop > "$run/applications/chromium.desktop"
            export PATH=$run/bin:$PATH XDG_DATA_DIRS=$run:/usr/local/share:/usr/share
          fi

          # At a stop, Chromium gets time to save its profile. The desktop starts again when the user logs out.
          stop() {
            set +e
            readlink .config/chromium/SingletonLock | sed 's/.*-//' > "$run/pid"
            [ -s "$run/pid" ] && pkill -INT -F "$run/pid" chromium && pidwait -F "$run/pid"
            kill -INT $screen
            rm -rf "$run" "$pid_file"
          }
          pid_file=/tmp/desktop-of-$REGENT_SESSION.pid
          echo $$ > "$pid_file"
          trap stop EXIT
          trap 'exit 0' TERM
          while kill -0 $stream && kill -0 $screen; do
            env --default-signal dbus-run-session xfce4-session &
            wait -n $! $stream || sleep 1
          done
          exit 1
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 250m, memory: 2Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
