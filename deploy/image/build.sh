#!/usr/bin/env bash
# Builds the container image. It contains the regent binary with all runtimes, which runs as an unprivileged user, and the
# certificates of the public CAs.
#
#   deploy/image/build.sh [--arch amd64|arm64] [--tag NAME] [--program FILE] [--docs DIR] [--ca-file FILE]
#   deploy/image/build.sh [--arch amd64|arm64] --binary-only
#
# --arch selects the processor [default: this machine's]. Another one needs its Rust target and Debian's cross compiler.
# --tag names the image [default: regent:VERSION].
# --program uses an existing binary and adds its shared libraries.
# --docs adds a folder as /usr/share/doc/regent. Releases put the licences there.
# --ca-file replaces the certificates [default: Mozilla's, from the package ca-certificates of Debian or Ubuntu].
# --binary-only builds the static binary of the image and prints its path.
#
# Needs Rust, gcc, npm, a Docker engine and access to crates.io and npm's registry, but no image registry. The variable
# DOCKER selects the Docker client [default: docker].
set -euo pipefail
cd "$(dirname "$0")/../.."

die() { echo "$*" >&2; exit 1; }
usage() { sed -n '/^#   deploy/s/^#   /usage: /p' "$0" >&2; exit 2; }

arch=$(uname -m)
tag=regent:$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
binary_only=
program=
docs=
ca_file=
while [ $# -gt 0 ]; do
  case $1 in
    --arch) arch=${2:?"--arch needs amd64 or arm64"}; shift 2 ;;
    --ca-file) ca_file=${2:?"--ca-file needs a file"}; shift 2 ;;
    --docs) docs=${2:?"--docs needs a folder"}; shift 2 ;;
    --tag) tag=${2:?"--tag needs a name"}; shift 2 ;;
    --program) program=${2:?"--program needs a file"}; shift 2 ;;
    --binary-only) binary_only=yes; shift ;;
    *) usage ;;
  esac
done
case $arch in
  amd64 | x86_64) arch=amd64 cpu=x86_64 ;;
  arm64 | aarch64) arch=arm64 cpu=aarch64 ;;
  *) usage ;;
esac
target=$cpu-unknown-linux-gnu
cross=
if [ "$cpu" != "$(uname -m)" ]; then
  cross=$cpu-linux-gnu-
  export "CARGO_TARGET_${cpu^^}_UNKNOWN_LINUX_GNU_LINKER=${cross}gcc"
fi

# Not the trust store of this machine, which may have private CAs that users of the image must not trust.
authorities=(/usr/share/ca-certificates/mozilla/*.crt)
[ -z "$ca_file" ] || authorities=("$ca_file")
[ -n "$binary_only" ] || grep -qs 'BEGIN CERTIFICATE' "${authorities[@]}" ||
  die "${authorities[0]} has no certificates; install Debian's package ca-certificates, or name a PEM file with --ca-file"

libraries=()
if [ -n "$program" ]; then
  mapfile -t libraries < <(ldd "$program" 2> /dev/null | grep -o '/[^ ]*')
else
  # `--target` uses a separate folder below `target`, so that other builds are not invalidated. The static binary
  # includes glibc's resolver, which supports /etc/hosts and DNS.
  RUSTFLAGS="-C target-feature=+crt-static ${RUSTFLAGS-}" REGENT_CONSOLE=required \
    cargo build --locked --package regent --features full --profile dist --target "$target" >&2
  program=${CARGO_TARGET_DIR:-target}/$target/dist/regent
fi
if [ -n "$binary_only" ]; then
  realpath "$program"
  exit
fi

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
mkdir -p "$context"/root/{bin,etc,tmp} "$context/owned/data"
chmod 0755 "$context"/root "$context"/root/{bin,etc} "$context/owned"
chmod 1777 "$context/root/tmp"
chmod 0700 "$context/owned/data"
"${cross}strip" --strip-debug -o "$context/root/bin/regent" "$program"
chmod 0755 "$context/root/bin/regent"
for library in "${libraries[@]}"; do
  install -D -m 0755 "$library" "$context/root$library"
done
if [ -n "$docs" ]; then
  install -D -m 0644 -t "$context/root/usr/share/doc/regent" "$docs"/*
fi
echo 'regent:x:65532:65532::/data:/none' > "$context/root/etc/passwd"
echo 'regent:x:65532:' > "$context/root/etc/group"
chmod 0644 "$context"/root/etc/{passwd,group}
# rustls reads all files in this folder, so operators can mount a further CA beside this one.
awk 1 "${authorities[@]}" | install -D -m 0644 /dev/stdin "$context/root/etc/ssl/certs/ca-certificates.crt"
if [ -z "$ca_file" ]; then
  install -D -m 0644 -t "$context/root/usr/share/doc/ca-certificates" /usr/share/doc/ca-certificates/copyright
  # Scanners of images find the version here.
  dpkg-query --status ca-certificates | install -D -m 0644 /dev/stdin "$context/root/var/lib/dpkg/status.d/ca-certificates"
fi
"${DOCKER:-docker}" build --quiet --platform "linux/$arch" --file deploy/image/Containerfile --tag "$tag" "$context"
