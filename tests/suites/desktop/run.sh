#!/usr/bin/env bash
# Provides a network and an engine for one runtime, and runs cases.mjs there. `tests/suites/run.sh desktop` installs the tools and
# calls this script. Requires root and REGENT_TEST_BINARY.
#
#   tests/suites/desktop/run.sh sandbox|docker|kubernetes|none [CASE,...]
set -euo pipefail
# All processes and networks of the test end with its namespaces.
[ $$ = 1 ] || exec unshare --net --pid --mount-proc --kill-child "$0" "$@"
cd "$(dirname "$0")/../../.."
root=$PWD images=$PWD/target/tools/desktop/images.tar
work=$(mktemp -d -t regent-desktop.XXXXXX)
chmod 711 "$work"
mkdir -p target/tmp/desktop "$work/bin"
cp "$REGENT_TEST_BINARY" "$work/bin/regent"
cp -r deploy/templates "$work"
export PATH=$work/bin:$PATH NODE_PATH=$root/target/tools/desktop/node_modules NO_PROXY='*' no_proxy='*'
stop_engine() { :; }
trap 'stop_engine; kill -KILL -1; rm -rf "$work"' EXIT

# The names of sessions resolve to all three nodes. 10.0.0.9 serves DNS and the page that sessions visit.
ip link set lo up
ip link add office up type bridge
for host in 1 2 3 9; do ip address add "10.0.0.$host/24" dev office; done
echo nameserver 10.0.0.9 > "$work/resolv.conf"
mount --bind "$work/resolv.conf" /etc/resolv.conf
dnsmasq --conf-file=/dev/null --pid-file= --no-resolv --local=/#/ --address=/apps.example.org/10.0.0.{1,2,3}

case $1 in
  docker)
    coproc engine { REGENT_TEST_OWN_NETWORK=1 tests/support/docker/engine.sh "$work/docker"; }
    input=${engine[1]}
    stop_engine() { exec {input}>&-; wait; }
    read -r DOCKER_HOST <&"${engine[0]}"
    export DOCKER_HOST
    docker load --quiet --input "$images"
    ;;
  kubernetes)
    tests/support/kubernetes/cluster.sh start "$work/kubernetes"
    stop_engine() { "$root/tests/support/kubernetes/cluster.sh" stop "$work/kubernetes"; }
    export KUBECONFIG=$work/kubernetes/admin.kubeconfig
    export CONTAINERD_ADDRESS=$work/kubernetes/containerd.sock CONTAINERD_NAMESPACE=k8s.io
    ctr images import "$images"
    # Pods need an image with the name of a registry.
    ctr images tag localhost/regent/workspace:latest registry.example.org/all:1
    sed -i 's|localhost/regent/.*|registry.example.org/all:1|' "$work"/templates/*.yaml
    ;;
esac
cd "$work"
node "$root/tests/suites/desktop/cases.mjs" "$@"
