# Starts and stops the guest, and runs commands in it.
# shellcheck shell=bash disable=SC2154 # run.sh sets the paths.

GUEST=10.0.0.1
# Both addresses serve HTTP. The first stands for a private network.
GATEWAY=10.0.0.254
INTERNET=198.51.100.2

make_network() {
  ip link set lo up
  ip tuntap add guest mode tap
  ip address add $GATEWAY/24 dev guest
  ip address add $INTERNET/32 dev guest
  ip link set guest up
  mkdir "$work/www"
  busybox httpd -f -p 8080 -h "$work/www" &
}

# Sets `qemu`. In some nested machines /dev/kvm opens but runs no kernel, so KVM must first boot one up to its missing disk.
choose_accelerator() {
  local kvm=(-accel kvm -cpu host -smp 2)
  qemu=(qemu-system-x86_64 -m 3072 -nodefaults -display none -no-reboot -kernel "$debian"/boot/vmlinuz-*)
  timeout 10 "${qemu[@]}" "${kvm[@]}" -append 'console=ttyS0 quiet panic=-1' -serial "file:$work/kvm" 2> /dev/null || true
  if grep -qs 'Unable to mount root' "$work/kvm"; then
    qemu+=("${kvm[@]}")
  else
    echo "KVM is not usable; emulating the processor"
    qemu+=(-accel tcg -cpu Westmere -smp 1)
  fi
}

boot() {
  # With random addresses, the emulator would translate a program again at each start.
  local for_speed='norandmaps mitigations=off cryptomgr.notests no_timer_check tsc=reliable'
  "${qemu[@]}" -daemonize -pidfile "$work/pid" \
    -append "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet $for_speed" \
    -chardev "file,id=console,path=$logs/console,append=on" -serial chardev:console \
    -drive "file=$work/disk,format=raw,if=none,id=disk" -device nvme,drive=disk,serial=1 \
    -nic tap,model=virtio-net-pci,ifname=guest,script=no,downscript=no
  eventually guest true
  eventually guest systemctl start multi-user.target
}

is_powered() { pgrep --pidfile "$work/pid" --full qemu-system-x86_64 > /dev/null 2>&1 || return 1; }

# Runs the first half of a reboot. qemu exits when the guest resets, and `boot` continues.
shut_down() {
  # The connection can end before the command does.
  guest systemctl reboot 2> /dev/null || true
  wait_for_power_off
}

# Loses everything that the guest has not written to its disk.
cut_power() {
  kill -KILL "$(cat "$work/pid")"
  wait_for_power_off
  rm "$work/pid"
}

wait_for_power_off() {
  eventually exits_with 1 is_powered
  ssh -F /dev/null -S "$work/ssh" -O exit $GUEST 2> /dev/null || true
}

# Runs a shell command as root.
guest() {
  timeout "$STEP_TIMEOUT" ssh -n -F /dev/null -i "$work/key" -S "$work/ssh" -o ControlMaster=auto -o ControlPersist=600 \
    -o BatchMode=yes -o ConnectTimeout=30 -o KexAlgorithms=curve25519-sha256 -o LogLevel=error \
    -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@$GUEST "set -e; $*"
}
