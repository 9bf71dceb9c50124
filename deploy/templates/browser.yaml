# Chromium, streamed by Selkies: see docs/reference/desktop.md.
#   sudo regent template install browser
metadata:
  name: browser
spec:
  displayName: Browser
  description: Chromium in a tab, with sound, clipboard and file transfer.
  category: Desktops
  tags: [chromium, web]
  icon: icons/globe.svg
  baseImage: localhost/regent/browser
  security: {runAsUser: 1000}
  requires: [selkies, Xvfb, xdotool, pulseaudio, openbox, chromium, regent-guard-port]
  persistentHome: true
  onHostLost: restore
  restart: on-failure
  hibernate: pause
  stopTimeout: 30s
  env:
    - {name: PATH, value: "$(HOME)/.local/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
  command: [bash, -ec]
  args:
    - |
      # Sockets, caches and defaults stay outside of the home.
      run=$(mktemp -d /tmp/screen.XXXXXX)
      export XDG_RUNTIME_DIR=$run XDG_CACHE_HOME=$run/cache TMPDIR=$run PULSE_COOKIE=$run/cookie LANG=${LANG:-C.UTF-8}
      cd
      mkdir -p Downloads

      # The tab sets the size, up to that of -screen. At a stop, the screen must outlast the programs that use it.
      read -r display < <(exec env --block-signal=TERM Xvfb -displayfd 1 -screen 0 5120x3840x24 -nolisten tcp -noreset -s 0)
      screen=$!
      export DISPLAY=:$display
      selkies resize 1280x720
      xdotool mousemove 640 360
      HOME=$run pulseaudio -n --exit-idle-time=-1 --high-priority=no --realtime=no --log-level=error \
        -L module-native-protocol-unix -L 'module-null-sink sink_name=output rate=48000' &

      # Regent has already authenticated the user, and the guard keeps the pages in the session's own browser out.
      regent-guard-port "${PORT:-8080}" "$run/http" &
      # The dual mode and the apps would contact other servers.
      # With its sharing, Selkies shows the screen to several tabs at once.
      # Without the streaming mode, a still picture is not encoded. A tab that has missed a change gets it with the next keyframe.
      env HOME="$run" selkies --unix-socket "$run/http" --enable-basic-auth false --enable-dual-mode false \
        --ui-sidebar-show-apps false --video-streaming-mode false --framerate 30 --file-manager-path "$HOME/Downloads" \
        --ui-title Browser --ui-sidebar-show-sharing false --second-screen false --gamepad-enabled false --printing-enabled false \
        --ui-sidebar-show-gamepads false --ui-sidebar-show-webcam false --keyframe-interval 5 &
      stream=$!

      # The window fills the screen. It has no button to minimise it, because no panel could bring it back.
      export XDG_CONFIG_DIRS=$run:/etc/xdg DBUS_SESSION_BUS_ADDRESS=disabled:
      mkdir "$run/gtk-3.0"
      printf '%s\n' '[Settings]' gtk-decoration-layout=:close > "$run/gtk-3.0/settings.ini"
      cat > "$run/openbox.xml" << END
      <openbox_config xmlns="http://openbox.org/3.4/rc">
        <desktops><number>1</number></desktops>
        <applications><application role="browser"><decor>no</decor><maximized>yes</maximized></application></applications>
      </openbox_config>
      END
      openbox --config-file "$run/openbox.xml" &

      # Chromium saves its profile at SIGINT. It starts again when the user closes it.
      trap 'set +e; kill -INT $browser; wait $browser; kill -INT $screen; rm -rf "$run"' EXIT
      trap 'exit 0' TERM
      while kill -0 $stream && kill -0 $screen; do
        # Chromium cannot build its own sandbox inside that of the session. --test-type hides its warning about that.
        chromium --no-sandbox --test-type --no-first-run --restore-last-session --hide-crash-restore-bubble \
          --password-store=basic --disable-component-update --disable-gpu-shader-disk-cache --disable-smooth-scrolling --log-level=3 &
        browser=$!
        wait -n $browser $stream || sleep 1
      done
      exit 1
  ports:
    - {name: http, containerPort: 8080, viewer: screen}
  defaultResources: {disk: 10Gi}
  sizes:
    - {name: small, resources: {cpu: "2", cpuRequest: 250m, memory: 2Gi}}
    - {name: medium, resources: {cpu: "2", cpuRequest: 500m, memory: 4Gi}}
    - {name: large, resources: {cpu: "4", cpuRequest: "2", memory: 16Gi}}
  idleTimeout: 1h
  stopAfter: 12h
