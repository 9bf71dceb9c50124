# Builds the disk of the guest. Only plain Debian is cached; each run installs Regent into a copy.
# shellcheck shell=bash disable=SC2154 # run.sh sets the paths.

download_debian() {
  # The kernel needs no initrd, but its package depends on a generator. tiny-initramfs is the fastest.
  local packages=(apparmor bubblewrap busybox-static ca-certificates dbus docker-cli docker.io iproute2 kmod
    linux-image-cloud-amd64 nftables openssh-server podman procps slirp4netns systemd-sysv tiny-initramfs)
  if grep -qsxF "${packages[*]}" "$debian.complete"; then return; fi
  rm -rf --one-file-system "$debian" "$debian.complete"
  mkdir -p "$debian"
  mmdebstrap --variant=minbase --dpkgopt=force-unsafe-io --include="${packages[*]}" trixie "$debian"
  echo "${packages[*]}" > "$debian.complete"
}

make_disk() {
  local root=$work/root
  cp -a "$debian" "$root"
  rm "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
  shorten_boot
  configure_access
  make_debs
  chroot "$root" dpkg --install /root/regent.deb > /dev/null
  configure_cluster
  systemctl --quiet --root "$root" enable guest-network nftables
  mke2fs -q -t ext4 -d "$root" "$work/disk" 16G > /dev/null
  rm -rf "$root"
}

# Removes steps that take minutes on an emulated processor, and that do not affect Regent.
shorten_boot() {
  systemctl --quiet --root "$root" mask getty.target timers.target ldconfig systemd-{logind,journal-catalog-update} \
    podman-{auto-update,clean-transient,restart}
  systemctl --quiet --root "$root" disable podman.service
  rm "$root"/usr/lib/systemd/system-generators/*
  find "$root/etc/apparmor.d" -maxdepth 1 -type f ! -name runc ! -name crun ! -name slirp4netns ! -name unprivileged_userns -delete
  echo "DefaultTimeoutStartSec=$STEP_TIMEOUT" >> "$root/etc/systemd/system.conf"
  # Without an id, systemd would enable all units at the first boot.
  tr -d - < /proc/sys/kernel/random/uuid > "$root/etc/machine-id"
}

configure_access() {
  ssh-keygen -q -t ed25519 -N '' -f "$work/key"
  install -D "$work/key.pub" "$root/root/.ssh/authorized_keys"
  echo 'UsePAM no' > "$root/etc/ssh/sshd_config.d/test.conf"
  echo guest > "$root/etc/hostname"
  echo '127.0.0.1 localhost guest' > "$root/etc/hosts"
  echo "nameserver $INTERNET" > "$root/etc/resolv.conf"
  cat > "$root/etc/systemd/system/guest-network.service" << END
[Unit]
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -ec 'modprobe -a virtio_net tun; chmod 666 /dev/net/tun; \
  ip address add $GUEST/24 dev eth0; ip link set eth0 up; ip route add default via $GATEWAY'
[Install]
WantedBy=multi-user.target
END
}

# Packs program, units and maintainer scripts, and the same again with a higher version. deploy/release/package.sh needs Cargo and
# Docker; the suite `release` tests it.
make_debs() {
  local deb=$work/deb version
  version=$(deploy/release/version.sh)
  install -D --strip "$binary" "$deb/usr/bin/regent"
  install -D -m 0644 -t "$deb/usr/lib/systemd/system" deploy/systemd/*.service
  install -D -t "$deb/DEBIAN" deploy/release/deb/{postinst,prerm,postrm}
  sed "s/@VERSION@/$version/; s/@ARCH@/amd64/; /@SIZE@/d" deploy/release/deb/control > "$deb/DEBIAN/control"
  dpkg-deb --root-owner-group -Znone --build "$deb" "$root/root/regent.deb" > /dev/null
  sed -i '/^Version:/s/$/+next/' "$deb/DEBIAN/control"
  dpkg-deb --root-owner-group -Znone --build "$deb" "$root/root/regent-next.deb" > /dev/null
  rm -r "$deb"
}
