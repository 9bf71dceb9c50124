#!/bin/sh
# Installs the programs of shipped templates on Debian or Ubuntu, for sandboxes or in an image. It can run again at any time.
# Each download that apt does not verify must have a hash from locks/. `regent template install` embeds all of these files.
#
#   sudo deploy/templates/install.sh NAME...
set -eu
# Sessions run as other users, who must be able to read the programs.
umask 022
PATH=/usr/sbin:/usr/bin:/sbin:/bin

NAMES='browser code-server desktop headless-chromium jupyterlab notebook postgresql shell'
SSH='git libnss-wrapper openssh-server rsync'
PYTHON='ca-certificates python3-venv'
GUARD=nginx-light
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
      # Agents look for the links, so each comes last.
      browser | desktop)
        install_from_pypi /opt/selkies selkies
        ln -sf /opt/selkies/bin/selkies /usr/local/bin/
        ;;
      code-server) install_code_server ;;
      jupyterlab)
        install_jupyterlab
        ln -sf /opt/jupyter/bin/jupyter-lab /usr/local/bin/
        ;;
      notebook)
        install_jupyterlab
        install_from_pypi /opt/jupyter notebook
        ln -sf /opt/jupyter/bin/jupyter-notebook /usr/local/bin/
        ;;
    esac
    echo "installed $name"
  done
}

fail() {
  echo "error: $*" >&2
  exit 1
}

packages_of() {
  if [ "$1" = code-server ] && ! grep -q "^$platform " "$locks/code-server.txt"; then
    fail "cannot install code-server: its lock file has no packages for $platform; name only the other templates"
  fi
  chromium=chromium
  if grep -Eq '^ID(_LIKE)?=.*ubuntu' /etc/os-release; then
    chromium=
    reason="Ubuntu's browsers are snaps, which do not run in sessions"
    case $1 in
      browser | headless-chromium) fail "cannot install $1: $reason; use Debian, or a container" ;;
      desktop) echo "warning: the desktop gets no browser: $reason" >&2 ;;
    esac
  fi
  case $1 in
    browser) echo "$SSH $PYTHON $GUARD $SCREEN $chromium openbox" ;;
    code-server | jupyterlab | notebook) echo "$SSH $PYTHON $GUARD" ;;
    desktop) echo "$SSH $PYTHON $GUARD $SCREEN $chromium $XFCE" ;;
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

# With this flag, `%pip install` puts further packages into the user's home.
install_jupyterlab() { install_from_pypi /opt/jupyter jupyterlab --system-site-packages; }

# Debian has neither code-server nor a client for conda-forge. Rattler is the conda project's client for Python.
install_code_server() {
  grep "^$platform " "$locks/code-server.txt" > lock
  if ! cmp -s lock /opt/code-server/installed; then
    install_from_pypi "$work/client" py-rattler
    rm -f /opt/code-server/installed
    RATTLER_CACHE_DIR=$work/cache XDG_CACHE_HOME=$work/cache "$work/client/bin/python" - << 'END'
import asyncio, rattler
channel = rattler.Channel("conda-forge").base_url
packages = []
for line in open("lock"):
    _, sha256, path = line.split()
    subdir, file = path.split("/")
    name, version, build = file.removesuffix(".conda").rsplit("-", 2)
    record = rattler.PackageRecord(name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(sha256))
    packages.append(rattler.RepoDataRecord(record, file, channel + path, channel))
asyncio.run(rattler.install(packages, "/opt/code-server", show_progress=False))
END
    cp lock /opt/code-server/installed
  fi
  # The package's own script needs its Node.js in PATH, and does not pass signals on.
  printf '%s\n' '#!/bin/sh' 'exec /opt/code-server/bin/node /opt/code-server/share/code-server/out/node/entry.js "$@"' > code-server
  install code-server /usr/local/bin/
}

main "$@"
