#!/usr/bin/env bash
# Runs a command on a runner of GitHub as root in Debian 12, which .ci/run and tests/suites/run.sh need.
#
#   .github/in-debian.sh COMMAND...
#
# The container is privileged, because tests start their own Docker engines, systemd and Kubernetes. Use it only on a
# machine that is discarded afterwards.
set -euo pipefail
cd "$(dirname "$0")/.."

rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
# Debian has neither micromamba nor nextest, and its Node.js is too old for the console.
tools=$RUNNER_TEMP/tools
"$CONDA/bin/conda" create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge \
  cargo-nextest micromamba 'nodejs=26'
# Sandboxes need user namespaces, which Ubuntu restricts.
sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0

# The workflows cache Cargo's downloads and the folder of .ci/cache. The runner's user saves them, and must be able to read all
# files.
mkdir -p target/{registry,ci-cache}
trap 'sudo chmod -R a+rX target' EXIT

# /tmp is a volume, because container engines cannot keep their files on an overlay.
docker run --rm --init --privileged --cgroupns host --volume /tmp --volume "$tools:$tools:ro" \
  --volume "$PWD/target/registry:/usr/local/cargo/registry" --volume "$PWD/target/ci-cache:/root/.cache/regent-ci" \
  --volume "$PWD:/src" --workdir /src --env CI --env "TOOLS=$tools" "rust:$rust-bookworm" bash -euc '
    git config --global safe.directory /src
    rustup component add clippy rustfmt
    apt-get update -q
    # The disks of machines need more loop devices than the container has at its start.
    for number in {0..255}; do [ -e /dev/loop$number ] || mknod /dev/loop$number b 7 $number; done
    ln -s "$TOOLS"/bin/{cargo-nextest,micromamba,node,npm,npx} /usr/local/bin
    exec "$@"' bash "$@"
