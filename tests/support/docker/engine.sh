#!/usr/bin/env bash
# Starts a separate Docker engine for tests, so that they never touch the engine of the machine. Requires root.
#
#   tests/support/docker/engine.sh DIR
#
# The engine has its own network namespace, which is that of this script. So it neither depends on the firewall of the
# machine nor changes it. A second namespace accepts connections on port 80: at 192.0.2.2 (outside.test), which stands for
# the internet, and at some private addresses. One of them is the name server.
# The runtime `runsc` is gVisor, if that is installed.
# REGENT_TEST_DOCKER_BIN selects a newer engine from download.sh. It keeps images in containerd, the default since Docker 29.
# With REGENT_TEST_DOCKER_RESOLV_CONF, the engine finds the name server in resolv.conf, and has mounts of its own.
#
# All files of the engine are below DIR. The script creates the test images and prints the address of the engine. The
# engine ends when the script's standard input is closed, and therefore also when the test is killed. Commands on
# standard input:
#   restart TERM|KILL   stops the engine with this signal and starts it again; prints the address
#   stop TERM|KILL      stops the engine with this signal; prints "stopped"
#   start               starts the engine again; prints the address
set -euo pipefail

die() { echo "$*" >&2; exit 1; }
[ $# = 1 ] || die "usage: tests/support/docker/engine.sh DIR"
# The test images contain Debian's busybox-static, which needs no libraries.
for tool in dockerd docker ip iptables python3; do
  [ -x "/usr/bin/$tool" ] || [ -x "/usr/sbin/$tool" ] || die "$tool is not installed"
done
[ -x /bin/busybox ] || die "busybox-static is not installed"
[ "$(id -u)" = 0 ] || die "starting an engine requires root"
PATH=/usr/sbin:/usr/bin:/sbin:/bin
if [ -n "${REGENT_TEST_DOCKER_BIN-}" ]; then
  [ -x "$REGENT_TEST_DOCKER_BIN/dockerd" ] || die "$REGENT_TEST_DOCKER_BIN has no dockerd"
  PATH=$REGENT_TEST_DOCKER_BIN:$PATH
fi
[ -n "${REGENT_TEST_OWN_NETWORK-}" ] || REGENT_TEST_OWN_NETWORK=1 exec unshare --net "$0" "$@"
ip link set lo up
# Fewer open files than a test nests folders, so that the engine fails to delete them on every machine.
[ "$(ulimit -Hn)" -le 16384 ] || ulimit -n 16384

mkdir -p "$1"
dir=$(cd "$1" && pwd)
socket=$dir/docker.sock
export DOCKER_HOST=unix://$socket
pid=
outside_pid=

# The outside has no route to the containers, so it answers only connections that the engine's firewall translates.
outside() {
  unshare --net python3 -c '
import os, socket
os.system("ip link set lo up && ip route add local default dev lo")
web = socket.create_server(("", 80), backlog=4096)
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind(("10.9.0.1", 53))
while True:
    query, client = dns.recvfrom(512)
    question = query[12:query.index(0, 12) + 5]
    known = question.startswith(b"\7outside\4test\0")
    found = known and question.endswith(b"\0\1\0\1")
    header = query[:2] + bytes([0x81, 0x80 if known else 0x83, 0, 1, 0, found, 0, 0, 0, 0])
    answer = bytes([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 2])
    dns.sendto(header + question + answer * found, client)
' < /dev/null >> "$dir/log" 2>&1 &
  outside_pid=$!
  while [ "/proc/$outside_pid/ns/net" -ef /proc/$$/ns/net ]; do sleep 0.01; done
  ip link add outside type veth peer name eth0 netns "$outside_pid"
  ip address add 192.0.2.1/24 dev outside
  ip link set outside up
  nsenter --target "$outside_pid" --net sh -c 'ip address add 192.0.2.2/24 dev eth0 && ip link set eth0 up'
  for address in 169.254.169.254 10.9.0.1 100.100.100.200 172.16.0.1 192.168.255.1; do ip route add $address via 192.0.2.2; done
}

start() {
  local flags
  read -ra flags <<< "${REGENT_TEST_DOCKER_FLAGS:---bridge none}"
  [ -z "${REGENT_TEST_DOCKER_BIN-}" ] || flags+=(--feature containerd-snapshotter=true)
  local dockerd=(dockerd --dns 10.9.0.1)
  if [ -n "${REGENT_TEST_DOCKER_RESOLV_CONF-}" ]; then
    echo 'nameserver 10.9.0.1' > "$dir/resolv.conf"
    # shellcheck disable=SC2016 # The inner shell expands the arguments.
    dockerd=(unshare --mount sh -c 'mount --bind "$0" /etc/resolv.conf && exec dockerd "$@"' "$dir/resolv.conf")
  fi
  "${dockerd[@]}" --host "$DOCKER_HOST" --data-root "$dir/data" --exec-root "$dir/exec" --pidfile "$dir/pid" \
    "${flags[@]}" --add-runtime "runsc=$dir/runsc" --group "${REGENT_TEST_DOCKER_GROUP:-docker}" \
    --shutdown-timeout 3 < /dev/null >> "$dir/log" 2>&1 &
  pid=$!
  for _ in $(seq 600); do
    docker version > /dev/null 2>&1 && return
    kill -0 "$pid" 2> /dev/null || break
    sleep 0.1
  done
  tail -n 20 "$dir/log" >&2
  die "the engine did not start"
}

stop() {
  [ -n "$pid" ] || return 0
  kill "-$1" "$pid" 2> /dev/null || true
  wait "$pid" 2> /dev/null || true
  pid=
  # A killed engine leaves its containerd running, and the next engine cannot use it. Containers survive the end of
  # containerd.
  local helper=$dir/exec/containerd/containerd.pid
  if [ -e "$helper" ] && [ "$(cat "/proc/$(cat "$helper")/comm" 2> /dev/null)" = containerd ]; then
    kill -KILL "$(cat "$helper")" 2> /dev/null || true
  fi
  rm -f "$dir/pid" "$helper"
}

finish() {
  if [ -n "$pid" ]; then
    docker swarm leave --force > /dev/null 2>&1 || true
    docker ps -aq | xargs -r docker rm -f > /dev/null 2>&1 || true
    stop TERM
  fi
  kill "$outside_pid" 2> /dev/null || true
  # Unmount what a killed engine has left.
  awk -v dir="$dir/" 'index($2, dir) == 1 { print $2 }' /proc/self/mounts | sort -r | xargs -r umount -l || true
  rm -rf "$dir"
}
trap finish EXIT

images() {
  local root=$dir/root applet
  mkdir -p "$root/bin" "$root/etc" "$root/dev" "$root/proc" "$root/sys" "$root/tmp" "$root/config" "$root/home"
  chmod 1777 "$root/tmp" "$root/config" "$root/home"
  cp /bin/busybox "$root/bin/busybox"
  for applet in $(/bin/busybox --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
  done
  printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n' > "$root/etc/passwd"
  tar -C "$root" -c . | docker import - regent-test:1 > /dev/null
  # This image is healthy while the file exists.
  tar -C "$root" -c . | docker import --change 'HEALTHCHECK --interval=1s --timeout=5s --retries=1 CMD test -e /config/healthy' \
    - regent-test-health:1 > /dev/null
  rm -rf "$root"
}

# Debian's gVisor refuses to use its own network stack if it finds a certain setting in /proc/sys/net, which recent kernels
# have in every namespace. This wrapper hides it.
cat > "$dir/runsc" << 'END'
#!/bin/sh
case " $* " in *" start "*)
  exec unshare --mount sh -c 'mount -t tmpfs none /proc/sys && mkdir /proc/sys/vm &&
    echo 65536 > /proc/sys/vm/mmap_min_addr && exec runsc "$@"' sh "$@"
esac
exec runsc "$@"
END
chmod +x "$dir/runsc"
outside
start
images
echo "$DOCKER_HOST"
while read -r verb signal; do
  case $verb in
    restart) stop "$signal"; start; echo "$DOCKER_HOST" ;;
    stop) stop "$signal"; echo stopped ;;
    start) start; echo "$DOCKER_HOST" ;;
    *) die "unknown command: $verb" ;;
  esac
done
