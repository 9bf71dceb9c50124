#!/bin/sh
# Installs the programs of shipped templates on Debian or Ubuntu, for sandboxes or in an image. It can run again at any time.
# Each download that apt does not verify must have a hash from locks/. `regent template install` embeds all of these files.
#
#   sudo deploy/templates/install.sh NAME...
#
# `workspace` has all its tools. The names code-server, desktop and jupyterlab install it with only those.
set -eu
# Sessions run as other users, who must be able to read the programs.
umask 022
PATH=/usr/sbin:/usr/bin:/sbin:/bin

NAMES='browser headless-chromium postgresql shell workspace, or its tools code-server desktop jupyterlab'
SSH='git libnss-wrapper openssh-server rsync tmux xauth'
PYTHON='ca-certificates python3-venv'
GUARD=nginx-light
EVERYDAY='curl less nano procps'
SCREEN='dbus-x11 fonts-dejavu-core fonts-liberation fonts-noto-color-emoji fonts-wqy-microhei libgbm1 libxkbcommon0 procps pulseaudio
  pulseaudio-utils x11-xserver-utils xclip xdotool xvfb'
XFCE='elementary-xfce-icon-theme greybird-gtk-theme librsvg2-common mousepad thunar xdg-utils xfce4-panel xfce4-session xfce4-settings
  xfce4-terminal xfce4-whiskermenu-plugin xfdesktop4 xfwm4'

main() {
  [ $# != 0 ] || fail "name at least one template: $NAMES"
  command -v apt-get > /dev/null || fail "this needs Debian or Ubuntu; on other systems, use containers"
  here=$(realpath "$(dirname "$0")")
  locks=$here/locks
  platform=linux-$(uname -m | sed 's/^x86_//')
  packages=
  for name; do packages="$packages $(packages_of "$name")"; done
  [ "$(id -u)" = 0 ] || fail "this needs root; run it with sudo"

  work=$(mktemp -d)
  trap finish EXIT
  trap 'exit 1' HUP INT TERM
  # Python would load modules from the caller's folder.
  cd "$work"
  install_packages
  case $packages in *"$GUARD"*) install "$here/guard-port.sh" /usr/local/bin/regent-guard-port ;; esac
  for name; do
    case $name in
      browser) install_selkies ;;
      code-server) install_code_server; install_environment ;;
      desktop) install_selkies; install_environment ;;
      jupyterlab) install_jupyterlab; install_environment ;;
      workspace)
        if has_lock code-server; then install_code_server; else echo "warning: there is no editor for $platform" >&2; fi
        install_selkies
        install_jupyterlab
        install_environment
        ;;
    esac
    echo "installed $name"
  done
}

fail() {
  echo "error: $*" >&2
  exit 1
}

has_lock() { grep -q "^$platform " "$locks/$1.txt"; }

packages_of() {
  if [ "$1" = code-server ] && ! has_lock code-server; then
    fail "cannot install code-server: its lock file has no packages for $platform; name only the other templates"
  fi
  chromium=chromium
  if grep -Eq '^ID(_LIKE)?=.*ubuntu' /etc/os-release; then
    chromium=
    reason="Ubuntu's browsers are snaps, which do not run in sessions"
    case $1 in
      browser | headless-chromium) fail "cannot install $1: $reason; use Debian, or a container" ;;
      desktop | workspace) echo "warning: the desktop gets no browser: $reason" >&2 ;;
    esac
  fi
  # Debian's npm conflicts with the packages of Node.js from elsewhere.
  workspace="$SSH $PYTHON $GUARD $EVERYDAY $(PATH=/usr/local/bin:$PATH command -v npm > /dev/null || echo npm)"
  case $1 in
    browser) echo "$SSH $PYTHON $GUARD $SCREEN $chromium openbox" ;;
    code-server | jupyterlab) echo "$workspace" ;;
    desktop | workspace) echo "$workspace $SCREEN $chromium $XFCE" ;;
    headless-chromium) echo "$chromium" ;;
    postgresql) echo postgresql ;;
    shell) echo "$SSH" ;;
    *) fail "$1 is not a shipped template; choose from: $NAMES" ;;
  esac
}

# Packages such as openssh-server start and enable a service. SYSTEMD_OFFLINE prevents the start, and the new links are deleted.
install_packages() {
  set --
  for package in $packages; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null)" = installed ] || set -- "$@" "$package"
  done
  [ $# != 0 ] || return 0
  apt-get update -q
  enabled_units > "$work/units"
  SYSTEMD_OFFLINE=1 DEBIAN_FRONTEND=noninteractive \
    apt-get -o DPkg::Lock::Timeout=300 install -y -q --no-install-recommends --no-remove "$@"
  disable_new_units
}

enabled_units() { find /etc -path '/etc/systemd/*' -type l ! -lname /dev/null | sort; }

disable_new_units() {
  [ -e "$work/units" ] || return 0
  enabled_units | comm -13 "$work/units" - | xargs -r -d '\n' rm
  rm "$work/units"
}

finish() {
  disable_new_units
  rm -rf "$work"
}

# install_from_pypi FOLDER LOCK [FLAG OF VENV]
# Takes only wheels, because a build would download further packages and run them as root.
install_from_pypi() {
  [ -x "$1/bin/pip" ] || python3 -m venv ${3:+"$3"} "$1"
  "$1/bin/pip" install -q --disable-pip-version-check --no-cache-dir --only-binary :all: --no-deps --require-hashes \
    --requirement "$locks/$2.txt"
}

# install_from_conda FOLDER LOCK
# Debian has no client for conda-forge. Rattler is the conda project's client for Python.
install_from_conda() {
  grep "^$platform " "$locks/$2.txt" > lock
  ! cmp -s lock "$1/installed" || return 0
  install_from_pypi "$work/client" py-rattler
  rm -f "$1/installed"
  RATTLER_CACHE_DIR=$work/cache XDG_CACHE_HOME=$work/cache "$work/client/bin/python" - "$1" << 'END'
import asyncio, os, sys, rattler
channel = rattler.Channel("conda-forge").base_url
packages = []
for line in open("lock"):
    _, sha256, path = line.split()
    subdir, file = path.split("/")
    name, version, build = file.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    record = rattler.PackageRecord(name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(sha256))
    packages.append(rattler.RepoDataRecord(record, file, channel + path, channel))
asyncio.run(rattler.install(packages, sys.argv[1], show_progress=False))
# The threads of Rattler can crash Python during a normal exit.
os._exit(0)
END
  cp lock "$1/installed"
}

# Agents and sessions look for the links in /usr/local/bin, so each comes last.
install_selkies() {
  install_from_pypi /opt/selkies selkies
  ln -sf /opt/selkies/bin/selkies /usr/local/bin/
}

# With this flag, the server also loads the extensions that a user installs. Its kernels use the Python of the workspace.
install_jupyterlab() {
  install_from_pypi /opt/jupyter jupyterlab --system-site-packages
  sed -i 's|^\( *\)"python3\?",$|\1"/opt/workspace/bin/python",|' /opt/jupyter/share/jupyter/kernels/python3/kernel.json
  cat > /opt/jupyter/etc/jupyter/jupyter_server_config.py << 'END'
from jupyter_server.services.kernels.connection.channels import ZMQChannelsWebsocketConnection


class Connection(ZMQChannelsWebsocketConnection):
    """Keeps a silent connection of a tab from muting its successor.

    The kernel only answers the newest connection, but the server would hand the sockets of the silent one to the next. It also counts a
    connection as ended twice, or although it never began.
    """

    is_connected = False

    def connect(self):
        older = [other for other in self._open_sockets if other.session_key == self.session_key]
        self.is_connected = True
        connected = super().connect()
        for other in older:
            other.websocket_handler.close()
            other.disconnect()
        return connected

    def disconnect(self):
        if self.is_connected:
            self.is_connected = False
            super().disconnect()
        elif self._open_sessions.get(self.session_key) is self.websocket_handler:
            del self._open_sessions[self.session_key]


c.ServerApp.kernel_websocket_connection_class = Connection
END
  mkdir -p /opt/jupyter/share/jupyter/lab/settings
  echo '{"@jupyterlab/apputils-extension:notification": {"fetchNews": "false"}}' > /opt/jupyter/share/jupyter/lab/settings/overrides.json
  ln -sf /opt/jupyter/bin/jupyter-lab /usr/local/bin/
}

# The programs that all tools of a workspace share. They install into the user's home.
install_environment() {
  if has_lock micromamba; then install_from_conda /opt/micromamba micromamba; fi
  # shellcheck disable=SC2016 # A login shell expands the variables.
  echo '[ -z "${WORKSPACE_PATH-}" ] || PATH=$WORKSPACE_PATH' > /etc/profile.d/regent-workspace.sh

  # pip cannot write there, and so installs into ~/.local.
  [ -x /opt/workspace/bin/pip ] || python3 -m venv --system-site-packages /opt/workspace
  # The user's packages come before those of Jupyter, so she can replace each.
  site=$(/opt/workspace/bin/python -I -c 'import site; print(site.getsitepackages()[0])')
  printf '%s\n' 'import site, sys; sys.flags.no_user_site or site.addsitedir(site.getusersitepackages())' \
    "/opt/jupyter/${site#/opt/workspace/}" > "$site/workspace.pth"
  for program in /opt/jupyter/bin/jupyter /opt/micromamba/bin/micromamba; do
    [ ! -e $program ] || ln -sf $program /opt/workspace/bin/
  done
}

install_code_server() {
  install_from_conda /opt/code-server code-server
  # VS Code backs up unsaved text in the browser. code-server has moved that to the home, where a lost machine would take it along.
  workbench=/opt/code-server/share/code-server/lib/vscode/out/vs/code/browser/workbench/workbench.js
  in_browser='.with({scheme:"vscode-userdata"}),"Backups",'
  sed -i "s/\(userRoamingDataHome\),\"Backups\",/\1$in_browser/" $workbench
  grep -qF "$in_browser" $workbench || fail "cannot move the backups of this version of code-server to the browser"
  extension=/opt/code-server/share/code-server/lib/vscode/extensions/regent-recovery
  install -D -m 0644 "$here/editor-recovery.js" $extension/extension.js
  cat > $extension/package.json << 'END'
{
  "name": "recovery", "publisher": "regent", "version": "1.0.0", "engines": {"vscode": "*"},
  "browser": "extension.js", "activationEvents": ["*"],
  "capabilities": {"untrustedWorkspaces": {"supported": true}}
}
END
  # The package's own script needs its Node.js in PATH, and does not pass signals on.
  printf '%s\n' '#!/bin/sh' 'exec /opt/code-server/bin/node /opt/code-server/share/code-server/out/node/entry.js "$@"' > code-server
  install code-server /usr/local/bin/
}

main "$@"
