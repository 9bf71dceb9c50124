#!/usr/bin/env bash
# Runs a Kubernetes cluster with one node and containerd for tests. README.md describes its use.
#
#   cluster.sh start DIR           start a cluster with its files in DIR
#   cluster.sh stop DIR            stop it and keep its logs in DIR
#   cluster.sh run -- COMMAND...   start, run COMMAND with the cluster, stop
#
# All processes of a cluster share one pid, mount and network namespace. Killing the first process there ends the
# others, and the kernel then removes the mounts, interfaces, addresses and iptables chains. Clusters are therefore
# isolated from each other and from container engines of the machine.
set -euo pipefail
# Containers run as unprivileged users and must be able to read the files created here.
umask 022

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
programs=$root/target/tools/cluster/conda/bin
node=node1
start_seconds=120
# Command prefix for the process that holds a cluster's namespaces.
tie=()

main() {
  exit_on_signals
  case "${1-} $#" in
    "start 2") start "$2" ;;
    "stop 2") stop "$2" ;;
    run\ *)
      shift
      [ "${1-}" != -- ] || shift
      [ $# -gt 0 ] || usage
      run "$@"
      ;;
    *) usage ;;
  esac
}

usage() {
  sed -n '/^#   cluster/s/^#   //p' "${BASH_SOURCE[0]}" >&2
  exit 2
}

# Turns signals into exits, so that the EXIT traps clean up.
exit_on_signals() {
  trap 'exit 129' HUP
  trap 'exit 130' INT
  trap 'exit 143' TERM
}

say() { printf 'cluster: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }

# ---------------------------------------------------------------------------------------------------
# start

start() {
  base=$1
  [ ! -e "$base/holder" ] || die "$base already contains a cluster; stop it first"
  trap 'say "start failed; stopping"; stop "$base"' EXIT
  bring_up "$base"
  trap - EXIT
}

bring_up() {
  need_tools
  # A socket path has at most 107 characters, and containerd adds about twenty to DIR.
  [ ${#1} -le 80 ] || die "DIR must have at most 80 characters: $1"
  mkdir -p "$1"
  dir=$(cd "$1" && pwd -P)
  case $dir in
    /run/* | /var/lib/* | /var/log/*) die "DIR must not be below /run, /var/lib or /var/log, which the cluster replaces" ;;
  esac
  deadline=$((SECONDS + start_seconds))
  enter_namespaces
  make_secrets
  start_containerd
  start_api
  load_images
  start_controllers
  start_node
  make_volumes
  await_node
  write_env
}

need_tools() {
  [ "$(id -u)" = 0 ] || die "needs root"
  [ -e "$programs/../.installed" ] || die "Kubernetes is not installed; run: tests/support/install.sh cluster"
  local tool
  for tool in /bin/busybox /usr/lib/cni/bridge containerd ctr curl etcd ip iptables jq nsenter openssl runc unshare; do
    command -v "$tool" > /dev/null || die "$tool is not installed; run: tests/support/install.sh cluster"
  done
}

# Creates the namespaces. DIR/holder and DIR/init contain the processes that `stop` kills: `holder` runs in the host's
# namespaces and `init` is the first process in the new ones. When `holder` ends, the kernel kills `init`.
enter_namespaces() {
  mkdir -p "$dir"/{run,var-lib,var-log,etcd,proc,volumes}
  # The first process is bash because it reaps orphans.
  setsid "${tie[@]}" unshare --pid --fork --kill-child --mount-proc --mount --net \
    bash -c 'while :; do sleep 1000 & wait $!; done' < /dev/null > "$dir/holder.log" 2>&1 &
  disown
  note "$dir/holder" $!
  echo $! > "$dir/holder.pid"
  await holder "the namespaces" has_child $!
  init=$(child_of $!)
  note "$dir/init" "$init"
  # unshare mounts /proc after it forks, so wait until bash runs.
  await holder "the namespaces' /proc" grep -qx bash "/proc/$init/comm"
  make_network
  make_mounts
}

inside() { nsenter --target "$init" --pid --mount --net -- "$@"; }

child_of() { grep -ls "^PPid:[[:space:]]*$1\$" /proc/[0-9]*/status | head -n 1 | tr -dc 0-9 || true; }
has_child() { [ -n "$(child_of "$1")" ]; }

# Connects the host and the node with a veth pair. The first free interface name reserves a slot, which determines the
# addresses. Routes through the interface let the host connect to pods and services at their own addresses.
make_network() {
  local slot error
  for slot in {0..99}; do
    error=$(ip link add "regent-k$slot" type veth peer name eth0 netns "$init" 2>&1) && break
  done
  [ -z "$error" ] || die "cannot create a network interface for the node: $error"
  local link=regent-k$slot
  host_address=198.18.$slot.1
  node_address=198.18.$slot.2
  pod_network=198.18.$slot.128/25
  service_network=198.19.$slot.0/24
  service_gateway=198.19.$slot.1
  ip address add "$host_address/25" dev "$link"
  ip link set "$link" up
  inside ip link set lo up
  inside ip address add "$node_address/25" dev eth0
  inside ip link set eth0 up
  inside ip route add default via "$host_address"
  # Reject requests for cloud metadata immediately, so that clients do not wait for a timeout.
  inside ip route add unreachable 169.254.0.0/16
  ip route add "$pod_network" via "$node_address"
  ip route add "$service_network" via "$node_address"
}

# Redirects fixed paths of the daemons to DIR. Kernel settings that the daemons would change for the whole machine are
# replaced by files that already contain the expected values.
make_mounts() {
  echo 1 > "$dir/proc/vm.overcommit_memory"
  echo 10 > "$dir/proc/kernel.panic"
  echo 1 > "$dir/proc/kernel.panic_on_oops"
  echo 1000000 > "$dir/proc/kernel.keys.root_maxkeys"
  echo 25000000 > "$dir/proc/kernel.keys.root_maxbytes"
  local setting
  for setting in "$dir"/proc/*; do
    inside mount --bind "$setting" "/proc/sys/$(basename "$setting" | tr . /)"
  done
  # Without a name server, image pulls fail immediately.
  echo "nameserver 127.0.0.1" > "$dir/resolv.conf"
  [ ! -e /etc/resolv.conf ] || inside mount --bind "$dir/resolv.conf" /etc/resolv.conf
  inside mount --bind "$dir/var-lib" /var/lib
  inside mount --bind "$dir/var-log" /var/log
  inside mount --bind "$dir/run" /run
  # In memory, so that a busy disk does not slow the API server down.
  inside mount -t tmpfs -o mode=0700 tmpfs "$dir/etcd"
}

make_secrets() {
  mkdir -m 0700 "$dir/pki"
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj /CN=regent-test-ca \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign \
    -keyout "$dir/pki/ca.key" -out "$dir/pki/ca.crt" 2> "$dir/pki/openssl.log"
  certificate apiserver serverAuth \
    "IP:$node_address,IP:127.0.0.1,IP:$service_gateway,DNS:localhost,DNS:kubernetes.default.svc"
  certificate kubelet serverAuth "IP:$node_address,DNS:$node"
  certificate apiserver-to-kubelet clientAuth DNS:apiserver
  openssl ecparam -name prime256v1 -genkey -noout -out "$dir/pki/service-accounts.key"
  openssl ec -in "$dir/pki/service-accounts.key" -pubout -out "$dir/pki/service-accounts.pub" 2>> "$dir/pki/openssl.log"

  : > "$dir/pki/tokens.csv"
  identity admin admin system:masters
  identity controller-manager system:kube-controller-manager
  identity scheduler system:kube-scheduler
  identity proxy system:kube-proxy
  identity kubelet "system:node:$node" system:nodes
}

# certificate NAME USE ALTERNATIVE-NAMES
certificate() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 -subj "/CN=$1" \
    -CA "$dir/pki/ca.crt" -CAkey "$dir/pki/ca.key" -addext basicConstraints=critical,CA:FALSE \
    -addext keyUsage=critical,digitalSignature -addext "extendedKeyUsage=$2" -addext "subjectAltName=$3" \
    -keyout "$dir/pki/$1.key" -out "$dir/pki/$1.crt" 2>> "$dir/pki/openssl.log"
}

# identity FILE USER [GROUP]: creates a token for the user and a kubeconfig that contains it
identity() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,$2,$2,\"${3-}\"" >> "$dir/pki/tokens.csv"
  (umask 077 && cat > "$dir/$1.kubeconfig") <<END
apiVersion: v1
kind: Config
clusters:
- name: regent-test
  cluster:
    server: https://$node_address:6443
    certificate-authority-data: $(base64 -w 0 "$dir/pki/ca.crt")
users:
- name: $1
  user:
    token: $token
contexts:
- name: regent-test
  context:
    cluster: regent-test
    user: $1
current-context: regent-test
END
  [ "$1" != admin ] || admin_token=$token
}

# The network plug-in is a plain bridge. It does not enforce network policies.
start_containerd() {
  mkdir -p "$dir/cni"
  cat > "$dir/cni/10-test.conflist" <<END
{ "cniVersion": "1.0.0", "name": "test", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
  "ipam": { "type": "host-local", "subnet": "$pod_network", "routes": [{ "dst": "0.0.0.0/0" }] } }] }
END
  cat > "$dir/containerd.toml" <<END
version = 2
root = "$dir/containerd"
state = "/run/containerd"
# Would create /opt/containerd.
disabled_plugins = ["io.containerd.internal.v1.opt"]
[grpc]
address = "$dir/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
# Kubernetes sets negative OOM scores for its containers, which some container environments do not permit.
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$dir/cni"
END
  daemon containerd containerd --config "$dir/containerd.toml"
}

engine() { ctr --address "$dir/containerd.sock" --namespace k8s.io "$@"; }

load_images() {
  await containerd "containerd" engine version
  local applet image=$dir/image
  mkdir -p "$image"/{etc,home,config,tmp,root,proc,sys,dev}
  chmod 1777 "$image"/{home,config,tmp}
  echo 'root:x:0:0:root:/root:/bin/sh' > "$image/etc/passwd"
  echo 'user:x:1000:1000:user:/home:/bin/sh' >> "$image/etc/passwd"
  printf '%s:x:%s:\n' root 0 user 1000 > "$image/etc/group"
  for applet in bin/busybox $(/bin/busybox --list-full); do
    mkdir -p "$image/$(dirname "$applet")"
    [ -e "$image/$applet" ] || ln -s /bin/busybox "$image/$applet"
  done
  cp --remove-destination /bin/busybox "$image/bin/busybox"
  mkdir "$dir/archive"
  tar --numeric-owner --owner 0 --group 0 -C "$image" -c . > "$dir/archive/layer.tar"
  import_image regent-test:1 '{}'
  import_image regent-test-user:number '{ "User": "4321" }'
  import_image regent-test-user:name '{ "User": "user" }'
  # Process 1 of a container ignores SIGTERM unless it sets a trap.
  import_image pause:1 '{ "Entrypoint": ["/bin/sh", "-c", "trap \"exit 0\" TERM INT; sleep 2147483647 & wait"] }'
  "$root/tests/support/docker/add-root-init.sh" "$image"
  tar --numeric-owner --owner 0 --group 0 -C "$image" -c . > "$dir/archive/layer.tar"
  import_image regent-test-root:1 '{ "Entrypoint": ["/start"] }'
  rm -r "$image" "$dir/archive"
}

# import_image TAG CONFIGURATION: imports DIR/archive/layer.tar in the format of `docker save`
import_image() {
  local archive=$dir/archive digest
  digest=$(sha256sum "$archive/layer.tar" | cut -d ' ' -f 1)
  cat > "$archive/config.json" <<END
{ "architecture": "$(dpkg --print-architecture)", "os": "linux", "config": $2,
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$digest"] } }
END
  cat > "$archive/manifest.json" <<END
[{ "Config": "config.json", "RepoTags": ["$1"], "Layers": ["layer.tar"] }]
END
  tar -C "$archive" -c config.json manifest.json layer.tar | engine images import - > /dev/null
}

start_api() {
  local pki=$dir/pki
  daemon etcd etcd --data-dir "$dir/etcd/data" --listen-peer-urls http://127.0.0.1:2380 \
    --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
  await etcd "etcd" inside curl -fsS -m 2 http://127.0.0.1:2379/health

  daemon kube-apiserver "$programs/kube-apiserver" --etcd-servers http://127.0.0.1:2379 \
    --bind-address 0.0.0.0 --secure-port 6443 --advertise-address "$node_address" \
    --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key" \
    --token-auth-file "$pki/tokens.csv" --authorization-mode Node,RBAC \
    --kubelet-preferred-address-types InternalIP --kubelet-certificate-authority "$pki/ca.crt" \
    --kubelet-client-certificate "$pki/apiserver-to-kubelet.crt" --kubelet-client-key "$pki/apiserver-to-kubelet.key" \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$pki/service-accounts.pub" \
    --service-account-signing-key-file "$pki/service-accounts.key" --service-cluster-ip-range "$service_network"
}

start_controllers() {
  await kube-apiserver "the API" api readyz
  mkdir -p "$dir/plugins"
  daemon kube-controller-manager "$programs/kube-controller-manager" \
    --kubeconfig "$dir/controller-manager.kubeconfig" --leader-elect=false --bind-address 127.0.0.1 \
    --use-service-account-credentials --service-account-private-key-file "$dir/pki/service-accounts.key" \
    --root-ca-file "$dir/pki/ca.crt" --flex-volume-plugin-dir "$dir/plugins" \
    --pvclaimbinder-sync-period 2s --kube-api-qps 200 --kube-api-burst 300
  daemon kube-scheduler "$programs/kube-scheduler" \
    --kubeconfig "$dir/scheduler.kubeconfig" --leader-elect=false --bind-address 127.0.0.1
}

start_node() {
  daemon kube-proxy "$programs/kube-proxy" --kubeconfig "$dir/proxy.kubeconfig" --hostname-override "$node" \
    --proxy-mode iptables --cluster-cidr "$pod_network" --bind-address "$node_address" \
    --metrics-bind-address 127.0.0.1 --healthz-bind-address 127.0.0.1 --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
  # Disables image garbage collection and evictions because of a full disk.
  # Without a minimum age, garbage collection can remove an exited container before its exit code is reported.
  daemon kubelet "$programs/kubelet" --kubeconfig "$dir/kubelet.kubeconfig" --hostname-override "$node" \
    --root-dir "$dir/kubelet" --node-ip "$node_address" --address "$node_address" --read-only-port 0 \
    --client-ca-file "$dir/pki/ca.crt" --anonymous-auth=false --authorization-mode AlwaysAllow \
    --tls-cert-file "$dir/pki/kubelet.crt" --tls-private-key-file "$dir/pki/kubelet.key" \
    --container-runtime-endpoint "unix://$dir/containerd.sock" --volume-plugin-dir "$dir/plugins" \
    --cgroup-driver cgroupfs --cgroups-per-qos=false --enforce-node-allocatable= --fail-swap-on=false \
    --node-status-update-frequency 2s --oom-score-adj 0 --resolv-conf= --cluster-dns 127.0.0.1 \
    --minimum-container-ttl-duration 5m \
    --image-gc-high-threshold 100 --eviction-hard 'memory.available<50Mi,nodefs.available<1%,imagefs.available<1%'
}

# Creates volumes that can each be used by one claim. Reusing them would need a cleanup pod per claim, which slows
# tests. Root owns them, and Kubernetes applies `fsGroup` to them, as to the disks of a cloud.
make_volumes() {
  local number
  mkdir -p "$dir/volumes"
  api apis/storage.k8s.io/v1/storageclasses -d @- > /dev/null <<'END'
{ "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
  "metadata": { "name": "manual", "annotations": { "storageclass.kubernetes.io/is-default-class": "true" } },
  "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer" }
END
  for number in {001..250}; do
    mkdir "$dir/volumes/$number"
    api api/v1/persistentvolumes -d @- > /dev/null <<END
{ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "volume-$number" },
  "spec": { "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "manual",
    "persistentVolumeReclaimPolicy": "Retain", "local": { "path": "$dir/volumes/$number" },
    "nodeAffinity": { "required": { "nodeSelectorTerms": [
      { "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": ["$node"] }] }] } } } }
END
  done
}

await_node() {
  await kube-controller-manager "the default service account" api api/v1/namespaces/default/serviceaccounts/default
  await kubelet "the node" holds "api/v1/nodes/$node" \
    '(.spec.taints | not) and any(.status.conditions[]; .type == "Ready" and .status == "True")'
  await kube-proxy "the services' addresses" inside curl -fsS -m 2 http://127.0.0.1:10256/healthz
}

write_env() {
  cat > "$dir/env" <<END
KUBECONFIG=$dir/admin.kubeconfig
CONTAINERD_ADDRESS=$dir/containerd.sock
PATH=$programs:\$PATH
NODE=$node
NODE_ADDRESS=$node_address
HOST_ADDRESS=$host_address
INIT=$init
END
}

# daemon NAME COMMAND...: runs a command in the namespaces, with its log in NAME.log and its host pid in NAME.pid. The
# daemon becomes a child of the first process there. As a child of nsenter it would not be reaped after a test freezes
# and kills it, because nsenter stops together with its child.
daemon() {
  local name=$1
  shift
  rm -f "$dir/inner"
  inside env TMPDIR="$dir/run" setsid --fork sh -c 'echo $$ > "$0"; exec "$@"' "$dir/inner" "$@" \
    < /dev/null > "$dir/$name.log" 2>&1
  await "$name" "$name to start" test -s "$dir/inner"
  outer_pid "$(cat "$dir/inner")" > "$dir/$name.pid"
}

# outer_pid PID: prints the host pid of a pid in the namespaces, or nothing if the process has ended
outer_pid() {
  local status namespace
  namespace=$(readlink "/proc/$init/ns/pid")
  for status in $(grep -ls "^NSpid:.*[[:space:]]$1\$" /proc/[0-9]*/status); do
    if [ "$(readlink "${status%status}ns/pid")" = "$namespace" ]; then
      echo "$status" | tr -dc 0-9
    fi
  done
}

# await NAME DESCRIPTION CONDITION...: waits until the condition command succeeds; prints the log of NAME after a
# timeout
await() {
  local name=$1 what=$2 pid
  shift 2
  until "$@" > "$dir/await.log" 2>&1; do
    if [ -e "$dir/$name.pid" ]; then
      pid=$(cat "$dir/$name.pid")
      alive "$pid" || fail "$name" "$name has ended"
    fi
    [ $SECONDS -lt $deadline ] || fail "$name" "timed out after $start_seconds s waiting for $what"
    sleep 0.1
  done
}

fail() {
  tail -n 5 "$dir/await.log" >&2
  tail -n 30 "$dir/$1.log" >&2
  die "$2; see the complete log in $dir/$1.log"
}

# api PATH [CURL-OPTIONS...]
api() {
  local path=$1
  shift
  curl -fsS -m 10 --noproxy '*' --cacert "$dir/pki/ca.crt" -H "Authorization: Bearer $admin_token" \
    -H 'Content-Type: application/json' "https://$node_address:6443/$path" "$@"
}

holds() { api "$1" | jq -e "$2"; }

# ---------------------------------------------------------------------------------------------------
# stop

# Also works after an incomplete start, and if the cluster was already stopped.
stop() {
  [ -d "$1" ] || return 0
  local dir process
  dir=$(cd "$1" && pwd -P)
  for process in init holder; do
    [ ! -s "$dir/$process" ] || end "$dir/$process"
  done
  remove_cgroups
  rm -rf --one-file-system "$dir"/{archive,cni,containerd,etcd,image,kubelet,pki,plugins,proc,run,var-lib,var-log,volumes}
  rm -f "$dir"/{*.pid,*.kubeconfig,await.log,containerd.sock*,containerd.toml,env,holder,init,inner,resolv.conf}
}

# Removes the cgroups of containers that still ran. All clusters share their parent, which can be removed only when empty.
remove_cgroups() {
  local container
  for container in "$dir"/run/containerd/io.containerd.runtime.v2.task/k8s.io/*; do
    rmdir /sys/fs/cgroup/{,*/}k8s.io/"${container##*/}" 2> /dev/null || true
  done
  rmdir /sys/fs/cgroup/{,*/}k8s.io 2> /dev/null || true
}

# note FILE PID: stores the pid and start time of a process, because the pid can be reused later
note() { echo "$2 $(started "$2")" > "$1"; }

started() { cut -d ' ' -f 22 "/proc/$1/stat" 2> /dev/null || true; }

alive() { grep -qs '^State:[[:space:]]*[^ZX]' "/proc/$1/status"; }

end() {
  local pid start tries=0
  read -r pid start < "$1" || true
  [ -n "$start" ] && [ "$(started "$pid")" = "$start" ] || return 0
  # The kernel removes the interface with a delay, but the next cluster may need its name immediately.
  [ "$(basename "$1")" != init ] || nsenter --target "$pid" --net ip link delete eth0 2> /dev/null || true
  kill -KILL "$pid" 2> /dev/null || true
  while alive "$pid"; do
    [ $((tries += 1)) -lt 600 ] || die "process $pid did not end"
    sleep 0.05
  done
}

# ---------------------------------------------------------------------------------------------------
# run

run() {
  command=
  base=$(mktemp -d -t regent-kubernetes.XXXXXX)
  # If this script is killed, the kernel kills the cluster.
  tie=(setpriv --pdeathsig KILL)
  trap finish EXIT
  bring_up "$base"
  # Runs the command in a separate process group, so that `finish` can signal all its processes.
  set -m
  PATH=$programs:$PATH REGENT_TEST_KUBECONFIG=$base/admin.kubeconfig REGENT_TEST_CONTAINERD=$base/containerd.sock "$@" &
  command=$!
  set +m
  wait "$command"
}

finish() {
  local status=$? tries=0
  trap '' HUP INT TERM
  if [ -n "$command" ] && alive "$command"; then
    kill -TERM -- "-$command" || true
    while alive "$command" && [ $((tries += 1)) -lt 100 ]; do sleep 0.1; done
    kill -KILL -- "-$command" 2> /dev/null || true
  fi
  stop "$base"
  if [ $status = 0 ]; then
    rm -rf --one-file-system "$base"
  else
    say "the cluster's logs are in $base"
  fi
  exit $status
}

# On one line, because bash reads a script while it runs, and the file may change in the meantime.
main "$@"; exit
