#!/usr/bin/env bash
# Starts a container with its own systemd for tests. Its file system is a temporary overlay of this machine's files, and
# it has separate namespaces and control groups. Requires root.
#
#   tests/support/systemd/machine.sh DIR REGENT
#
# The container keeps its files below DIR and has the program REGENT in /usr/local/bin. The script prints the pid of the
# container's first process once systemd is up; `nsenter --target PID --all --root --wd COMMAND` runs a command there.
# systemd starts only the journal and the units that the test adds to /etc/systemd/system. The network has only a
# loopback interface. The container ends when the script's standard input is closed, and therefore also when the test is
# killed.
#
# If a disk is mounted at DIR/layers, it keeps the files for the next start, and /var/lib is a plain folder on it.
# If DIR/opt exists, the container has it as /opt.
set -euo pipefail

die() { echo "$*" >&2; exit 1; }
[ $# = 2 ] || die "usage: tests/support/systemd/machine.sh DIR REGENT"
[ "$(id -u)" = 0 ] || die "starting a machine requires root"
for tool in /lib/systemd/systemd /usr/bin/systemctl /usr/bin/unshare /usr/bin/nsenter; do
  [ -x "$tool" ] || die "$tool is not installed"
done

mkdir -p "$1"/{layers,root}
dir=$(cd "$1" && pwd)
regent=$(realpath "$2")
group=regent-systemd-$$
holder=

# Lists the mount points of control groups: one hierarchy, or one per controller on older machines.
hierarchies() { awk '$3 ~ /^cgroup2?$/ && $2 ~ "^/sys/fs/cgroup" { print $2 }' /proc/self/mounts | sort -u; }

finish() {
  # The end of the first process ends all others in its pid namespace.
  [ -z "$holder" ] || kill -KILL "$holder" 2> /dev/null || true
  [ -z "$holder" ] || wait "$holder" 2> /dev/null || true
  local hierarchy tries=0
  for hierarchy in $(hierarchies); do
    while [ -d "$hierarchy/$group" ] && [ $((tries += 1)) -lt 200 ]; do
      find "$hierarchy/$group" -depth -type d -exec rmdir {} + 2> /dev/null || sleep 0.05
    done
  done
}
trap finish EXIT

for hierarchy in $(hierarchies); do
  mkdir "$hierarchy/$group" || die "cannot create a control group below $hierarchy"
  # The cpuset controller accepts no process in a new group before these values are set.
  for setting in cpuset.cpus cpuset.mems; do
    [ ! -e "$hierarchy/$group/$setting" ] || [ ! -e "$hierarchy/cgroup.clone_children" ] ||
      cat "$hierarchy/$setting" > "$hierarchy/$group/$setting"
  done
done

# Joins the control groups first, because they become the roots of the new cgroup namespace.
boot='
dir=$1 regent=$2 group=$3 one=$4
shift 4
for hierarchy; do echo $$ > "$hierarchy/$group/cgroup.procs"; done
exec unshare --pid --fork --kill-child --mount --uts --ipc --net --cgroup bash -euc "$0" "$dir" "$regent" "$one"
'
inside='
dir=$0
lib=$dir/layers/upper/var/lib
if mountpoint -q "$dir/layers"; then mkdir -p "$lib"; else mount -t tmpfs tmpfs "$dir/layers"; fi
rm -rf "$dir/layers/units"
mkdir -p "$dir"/layers/{upper,work,systemd/system}
# Without xino, files have another device number than their folders, and `du -x` skips them.
mount -t overlay overlay -o xino=on,lowerdir=/,upperdir="$dir/layers/upper",workdir="$dir/layers/work" "$dir/root"
cd "$dir/root"
[ ! -e "$lib" ] || mount --rbind "$lib" var/lib
mount -t proc proc proc
# Read-only, because these settings apply to the kernel that the host also uses.
mount --bind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs sysfs sys
if [ "$2" = one ]; then
  mount -t cgroup2 cgroup2 sys/fs/cgroup
else
  mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
  mkdir sys/fs/cgroup/{systemd,unified}
  mount -t cgroup -o none,name=systemd cgroup sys/fs/cgroup/systemd
  mount -t cgroup2 cgroup2 sys/fs/cgroup/unified
fi
for folder in dev run; do mount -t tmpfs -o mode=755 tmpfs $folder; done
mount -t tmpfs -o mode=1777 tmpfs tmp
for device in null zero full random urandom tty; do
  touch dev/$device
  mount --bind /dev/$device dev/$device
done
mkdir dev/pts dev/shm dev/net run/proc
mknod -m 666 dev/net/tun c 10 200
# Sandboxes can mount /proc only if one without covered parts is mounted somewhere.
mount -t proc proc run/proc
ln -s pts/ptmx dev/ptmx
[ -e "$dir/layers/upper/etc/machine-id" ] || : > etc/machine-id
[ ! -e "$dir/opt" ] || mount --bind "$dir/opt" opt
# Regent tells machines apart by their boot ids. ProtectProc gives the node a new /proc, which needs the same mount.
boot_id=proc/sys/kernel/random/boot_id
install -m 644 proc/sys/kernel/random/uuid run/boot_id
mount --bind run/boot_id $boot_id
mkdir -p run/systemd/system/regent.service.d
printf "[Service]\nBindReadOnlyPaths=/run/boot_id:/$boot_id\n" > run/systemd/system/regent.service.d/boot-id.conf
ln -s /proc/self/fd dev/fd
ln -s /proc/self/fd/0 dev/stdin
touch usr/local/bin/regent
mount --bind "$1" usr/local/bin/regent
# Of the units of this machine, keep only the standard targets and the journal.
units=usr/lib/systemd/system
mkdir -p "$dir"/layers/units/{sysinit,sockets}.target.wants
cp -a $units/{basic,local-fs,multi-user,network,network-online,paths,shutdown,slices,sockets,sysinit,timers,umount}.target \
  $units/systemd-journald.service $units/systemd-journald{,-dev-log}.socket "$dir/layers/units"
ln -s ../systemd-journald.service "$dir/layers/units/sysinit.target.wants"
ln -s ../systemd-journald{,-dev-log}.socket "$dir/layers/units/sockets.target.wants"
for folder in $units usr/lib/systemd/system-generators; do
  mkdir -p $folder
  mount -t tmpfs -o mode=755 tmpfs $folder
done
cp -a "$dir"/layers/units/* $units
mount --bind "$dir/layers/systemd" etc/systemd
pivot_root . mnt
umount -l /mnt
exec env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin container=regent-test \
  /lib/systemd/systemd --system --unit=multi-user.target --show-status=no
'
mapfile -t all < <(hierarchies)
one=two
[ "$(stat -f -c %T /sys/fs/cgroup)" != cgroup2fs ] || one=one
bash -euc "$boot" "$inside" "$dir" "$regent" "$group" "$one" "${all[@]}" < /dev/null >> "$dir/log" 2>&1 &
holder=$!

first() { grep -ls "^PPid:[[:space:]]*$holder\$" /proc/[0-9]*/status | head -n 1 | tr -dc 0-9 || true; }
for _ in $(seq 600); do
  pid=$(first)
  if [ -n "$pid" ] && [ "$(cat "/proc/$pid/comm" 2> /dev/null)" = systemd ] &&
    nsenter --target "$pid" --all --root --wd systemctl is-active --quiet multi-user.target 2> /dev/null; then
    echo "$pid"
    cat > /dev/null
    exit
  fi
  kill -0 "$holder" 2> /dev/null || break
  sleep 0.1
done
tail -n 20 "$dir/log" >&2
die "the machine did not start"
