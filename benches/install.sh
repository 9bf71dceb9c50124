#!/usr/bin/env bash
# Installs a system that the benchmarks compare Regent with below target/peers, and prints the folder of its program.
# Needs no root, and changes nothing else on the machine.
#
#   benches/install.sh etcd     from Debian's unstable suite, through the Debian mirror that this machine uses
#   benches/install.sh nats     the same
#   benches/install.sh nomad    from conda-forge, through micromamba
#   benches/install.sh restic   the same
#
# An installed program is kept. Remove its folder to get it again.
set -euo pipefail
cd "$(dirname "$0")/.."

die() { echo "$*" >&2; exit 1; }

# from_debian PACKAGE
# The suite has only its latest version, so this cannot name one. The results of the benchmarks do.
from_debian() {
  local mirror
  command -v apt-get > /dev/null || die "apt-get is missing; copy $program to $root/bin"
  # shellcheck disable=SC2016 # apt replaces the variable.
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  [ -n "$mirror" ] || die "apt knows no Debian mirror; run apt-get update, or copy $program to $root/bin"
  mkdir -p "$work/lists/partial" "$work/package/bin"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror sid main" > "$work/sources.list"
  local apt=(apt-get -qq -o Dir::Etc::sourcelist="$work/sources.list" -o Dir::Etc::sourceparts=- -o Dir::Cache="$work"
    -o Dir::State::lists="$work/lists" -o Acquire::Languages=none)
  "${apt[@]}" --error-on=any update
  (cd "$work" && "${apt[@]}" download "$1/sid" && dpkg -x "$1"_*.deb files)
  mv "$work"/files/usr/*bin/"$program" "$work/package/bin"
  "$work/package/bin/$program" --version
  mv "$work/package" "$root"
}

install_etcd() { from_debian etcd-server; }
install_nats() { from_debian nats-server; }
install_nomad() { from_conda nomad 1.11.3; }
install_restic() { from_conda restic 0.18.1; }

from_conda() {
  command -v micromamba > /dev/null || die "micromamba is missing; see https://mamba.readthedocs.io, or copy $1 to $root/bin/$1"
  CONDA_PKGS_DIRS=$work MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet --root-prefix "$work" --prefix "$root" \
    --override-channels --channel conda-forge "$1=$2"
}

case ${1-} in
  etcd | nomad | restic) program=$1 ;;
  nats) program=nats-server ;;
  *) die "usage: benches/install.sh etcd|nats|nomad|restic" ;;
esac
root=$PWD/target/peers/$1
if [ ! -x "$root/bin/$program" ]; then
  work=$root.downloads
  trap 'rm -rf "$work"' EXIT
  rm -rf "$root" "$work"
  mkdir -p "$work"
  "install_$1" >&2
fi
echo "$root/bin"
