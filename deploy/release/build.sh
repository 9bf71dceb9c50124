#!/usr/bin/env bash
# Compiles static binaries and packages them in target/packages (docs/internals/releasing.md).
#
#   deploy/release/build.sh [amd64] [arm64]      [default: both]
set -euo pipefail
cd "$(dirname "$0")/../.."

die() { echo "$*" >&2; exit 1; }
need() { command -v "$1" > /dev/null || die "$1 is missing; install $2"; }

[ $# != 0 ] || set -- amd64 arm64

# Compiling takes long, so check first what could fail afterwards.
deploy/release/version.sh > /dev/null
need npm "Node.js 26 or newer"
need helm "Helm 3.9 or newer"
need dpkg-deb "Debian or Ubuntu in a virtual machine or container, and build there"
[ -d /usr/share/ca-certificates/mozilla ] || die "the image needs the certificates of the public CAs; install the package ca-certificates"
python3 -c 'import ensurepip' || die "Python cannot create environments; install the package python3-venv"
"${DOCKER:-docker}" version > /dev/null || die "no Docker engine answers; start one, which builds the image"
for arch; do
  case $arch in
    amd64) cpu=x86_64 ;;
    arm64) cpu=aarch64 ;;
    *) die "usage: deploy/release/build.sh [amd64] [arm64]" ;;
  esac
  [ "$cpu" != "$(uname -m)" ] || continue
  need "$cpu-linux-gnu-gcc" "the packages gcc-${cpu/_/-}-linux-gnu and libc6-dev-$arch-cross"
  need "qemu-$cpu" "the package qemu-user"
  target=$cpu-unknown-linux-gnu
  [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" ||
    die "Rust's library for $target is missing; install it, or leave out $arch"
done

binaries=()
for arch; do
  # Only a program for this machine's processor can be trained.
  case $arch-$(uname -m) in
    amd64-x86_64 | arm64-aarch64) binary=$(deploy/release/optimise.sh) ;;
    *) binary=$(deploy/image/build.sh --arch "$arch" --binary-only) ;;
  esac
  binaries+=("$binary")
done
rm -rf target/packages
deploy/release/package.sh target/packages "${binaries[@]}"
