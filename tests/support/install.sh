#!/usr/bin/env bash
# Installs the tools of tests, unless they are there. Debian's packages need root. Tools from conda-forge, pip and npm go to
# target/tools/NAME, into the folders conda, venv and node_modules.
#
#   tests/support/install.sh [NAME...]      NAME is `tiers`, `lints`, `types` or a suite [default: tiers]
set -euo pipefail
cd "$(dirname "$0")/../.."
# Sessions of other users run some of the tools.
umask 022
export PIP_DISABLE_PIP_VERSION_CHECK=1

install_tools() {
  local tools=$PWD/target/tools/$1
  case $1 in
    tiers)
      from_apt bsdutils bubblewrap busybox-static docker.io e2fsprogs gcc iproute2 iptables jq libc6-dev libfaketime \
        libnss-wrapper nftables openssh-client openssh-server procps prometheus python3 restic slirp4netns strace systemd util-linux xauth
      command -v npm > /dev/null || from_apt nodejs npm
      cargo nextest --version > /dev/null 2>&1 || cargo install cargo-nextest --locked
      ;;
    lints)
      from_conda actionlint=1.7 shellcheck=0.11
      from_pip ruff==0.17.8 'zizmor==1.34.*'
      from_npm @biomejs/biome@2.6.13
      ;;
    types)
      install_tools go
      install_tools python
      from_npm @types/node@26 @types/vscode@1 typescript@7
      ;;

    # Suites.
    acceptance)
      install_tools docker
      install_tools cluster
      ;;
    agents)
      from_apt git
      install_tools python
      ;;
    bench) from_apt bubblewrap busybox-static etcd-server nginx slirp4netns socat ;;
    consensus) ;;
    console)
      from_apt chromium postgresql python3 tigervnc-standalone-server xterm
      # The picture of the catalogue must show templates that can run.
      deploy/templates/install.sh browser shell workspace
      ;;
    deb_upgrade)
      install_tools workplace
      install_tools release
      install_tools python
      from_apt logrotate
      ;;
    desktop)
      from_apt bubblewrap busybox-static curl dnsmasq-base docker.io iproute2 iptables mmdebstrap slirp4netns util-linux
      from_npm playwright-core@1.66 pngjs@7
      deploy/templates/install.sh browser workspace
      [[ ${REGENT_TEST_CASES:-kubernetes} != *kubernetes* ]] || install_tools cluster
      ;;
    docker) from_apt busybox-static docker.io gcc iproute2 iptables libc6-dev nftables procps python3 runsc util-linux ;;
    docker_new)
      install_tools docker
      tests/support/docker/download.sh "$tools"
      ;;
    electors)
      install_tools go
      from_apt iproute2 iptables util-linux
      manifest=clients/python/pyproject.toml from_pip --editable clients/python
      ;;
    engines)
      install_tools saves
      from_apt bsdutils bubblewrap busybox-static docker-compose docker.io iproute2 iptables procps python3 slirp4netns \
        systemd util-linux
      ;;
    failover) from_apt bubblewrap busybox-static docker.io e2fsprogs iproute2 iptables python3 slirp4netns ;;
    faults) from_apt iproute2 iptables libfaketime strace ;;
    fleet)
      install_tools machines
      from_apt curl
      ;;
    go)
      from_apt gcc libc6-dev
      # Debian's Go is too old. The race detector needs the C compiler.
      from_conda go-nocgo=1.26
      ;;
    helm)
      install_tools cluster
      install_tools saves
      install_tools python
      from_apt binutils docker.io prometheus python3-yaml util-linux
      from_conda coredns kubernetes-helm=4
      ;;
    kubernetes)
      install_tools cluster
      from_apt openssh-client postgresql
      ;;
    machines) from_apt bubblewrap e2fsprogs iproute2 iptables jq procps python3 restic slirp4netns systemd util-linux ;;
    openapi)
      from_pip 'openapi-python-client==0.29.*' 'openapi-spec-validator==0.9.*' 'schemathesis==4.*'
      from_npm @types/node@26 openapi-fetch@0.17 openapi-typescript@7 typescript@5
      ;;
    pauses) from_apt python3 ;;
    problems) from_apt busybox-static docker.io iproute2 iptables libfaketime nftables python3 strace util-linux ;;
    proxies) from_apt caddy iproute2 iptables nginx openssl python3 util-linux ;;
    python)
      from_apt bubblewrap iproute2 openssl slirp4netns util-linux
      manifest=clients/python/pyproject.toml from_pip --editable 'clients/python[dev]'
      ;;
    readme) from_apt curl jq procps ;;
    release)
      from_apt binutils bubblewrap busybox-static ca-certificates docker.io iproute2 iptables jq python3-venv qemu-user \
        slirp4netns systemd util-linux
      from_conda kubernetes-helm=4
      from_pip 'cyclonedx-python-lib[json-validation]==11.*'
      ;;
    sandbox)
      from_apt bubblewrap ca-certificates default-jdk-headless git iproute2 openssh-server openssl python3-venv \
        slirp4netns
      [ -x /usr/bin/npm ] || from_apt nodejs npm
      ;;
    saves)
      from_apt bubblewrap busybox-static docker.io iproute2 iptables python3 restic slirp4netns util-linux
      from_apt curl strace
      from_conda garage=2 minio-server
      ;;
    set_up)
      from_apt ansible-core bubblewrap chromium curl docker.io e2fsprogs iproute2 iptables jq libfaketime libnss3-tools \
        openssh-client openssh-server openssl pebble procps python3 python3-apt restic slirp4netns strace systemd util-linux
      ;;
    simulation) ;;
    site)
      command -v python3 > /dev/null || from_apt python3
      from_conda lychee=0.23 mdbook=0.5
      ;;
    space)
      install_tools machines
      install_tools saves
      from_apt curl libfaketime
      ;;
    streams)
      install_tools tiers
      install_tools autobahn
      from_apt bubblewrap caddy chromium chromium-driver nginx novnc postgresql slirp4netns tigervnc-standalone-server \
        websockify xterm
      deploy/templates/install.sh workspace
      ;;
    team)
      from_apt bubblewrap ca-certificates chromium dnsmasq-base git iproute2 jq libnss-wrapper libnss3-tools \
        nginx-light openssh-server openssl procps python3-venv rsync slirp4netns sudo systemd util-linux
      from_npm oidc-provider@9.17 playwright-core@1.66
      # The machines have no network, and install only JupyterLab again.
      deploy/templates/install.sh workspace
      from_pip pip
      manifest=deploy/templates/locks/jupyterlab.txt once "$tools/wheels" download_wheels cowsay==6.1
      ;;
    upgrade)
      from_apt bubblewrap curl e2fsprogs iproute2 iptables jq patch procps python3 rsync slirp4netns systemd util-linux
      ;;
    vm)
      from_apt binutils busybox-static e2fsprogs iproute2 jq mmdebstrap openssh-client procps qemu-system-x86 systemd \
        util-linux
      ;;
    windows)
      from_apt gcc-mingw-w64-x86-64-win32 iproute2 python3 util-linux wine wine64
      # Without rustup, name a --sysroot with Rust's library for the target in this variable.
      [ -n "${CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUSTFLAGS-}" ] || rustup target add x86_64-pc-windows-gnu
      ;;
    workplace)
      install_tools machines
      from_apt dnsmasq-base openssh-client
      from_npm playwright-core@1.66
      deploy/templates/install.sh workspace
      ;;
    year)
      from_apt bubblewrap e2fsprogs git iproute2 iptables libfaketime procps python3-matplotlib slirp4netns systemd \
        util-linux
      ;;

    # Parts of suites, with their own folders.
    autobahn)
      # The Autobahn test suite needs Python 2.7, which Debian no longer has.
      once "$tools/conda" create_python2 autobahntestsuite==25.10.1
      ;;
    cluster)
      from_apt busybox-static containerd containernetworking-plugins curl etcd-server iproute2 iptables jq openssl runc
      # Kubelets from 1.35 on refuse machines with cgroup v1 by default.
      from_conda kubernetes-{client,node,server}=1.34
      ;;

    # Benchmarks.
    nats_py) manifest=clients/python/pyproject.toml from_pip --editable clients/python 'nats-py==2.16.*' ;;
    salt)
      from_apt iproute2 util-linux
      from_pip 'salt==3008.*'
      ;;
    *) die "unknown name $1; tests/suites/run.sh --list prints the suites" ;;
  esac
}

from_apt() {
  local package missing=()
  for package in "$@"; do
    dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null | grep -qx installed || missing+=("$package")
  done
  [ ${#missing[@]} != 0 ] || return 0
  if [ "$(id -u)" != 0 ] || ! command -v apt-get > /dev/null; then
    die "missing packages; run: sudo apt-get install --no-install-recommends ${missing[*]}"
  fi
  export DEBIAN_FRONTEND=noninteractive
  apt-get -o DPkg::Lock::Timeout=300 update -q
  apt-get -o DPkg::Lock::Timeout=300 install -y -q --no-install-recommends "${missing[@]}"
}

from_conda() { once "$tools/conda" create_conda "$@"; }

from_pip() {
  /usr/bin/python3 -c 'import ensurepip' 2> /dev/null || from_apt python3-venv
  once "$tools/venv" create_venv "$@"
}

from_npm() {
  command -v npm > /dev/null || from_apt nodejs npm
  once "$tools/node_modules" npm install --prefix "$tools" --no-save --ignore-scripts --no-audit --no-fund "$@"
}

# Creates a folder again with a command, unless the same command has completed it before. A change of the file $manifest
# counts as another command.
once() (
  folder=$1
  shift
  stamp="$folder $* $(cksum < "${manifest:-/dev/null}")"
  mkdir -p "$tools"
  exec {lock}> "$folder.lock"
  flock "$lock"
  [ "$stamp" != "$(cat "$folder/.installed" 2> /dev/null)" ] || return 0
  echo "installing ${folder#"$PWD"/}"
  # The stamp is removed first and written last, so that neither an interruption nor a crash leaves it without the tools.
  rm -rf "$folder/.installed" "$folder"
  "$@"
  sync -f "$folder"
  echo "$stamp" > "$folder/.installed"
)

create_conda() {
  command -v micromamba > /dev/null || die "micromamba is missing, which installs $*; see https://mamba.readthedocs.io"
  rm -rf "$tools/downloads"
  CONDA_PKGS_DIRS=$tools/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
    --root-prefix "$tools/downloads" --prefix "$tools/conda" --override-channels --channel conda-forge "$@"
  rm -rf "$tools/downloads"
}

create_venv() {
  # Debian's interpreter, because sessions cannot read one in the home directory of root.
  /usr/bin/python3 -m venv "$tools/venv"
  "$tools/venv/bin/pip" install -q "$@"
}

# Downloads the packages of the lock file $manifest, and further ones.
download_wheels() {
  "$tools/venv/bin/pip" download -q --dest "$tools/wheels" --no-deps --requirement "$manifest"
  "$tools/venv/bin/pip" download -q --dest "$tools/wheels" "$@"
}

create_python2() {
  create_conda python=2.7 pip
  CFLAGS=-O0 "$tools/conda/bin/pip" install -q "$@"
}

die() {
  echo "$1" >&2
  exit 1
}

for name in "${@:-tiers}"; do install_tools "$name"; done
