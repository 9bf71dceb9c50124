"""A disk with ext4 in a sparse file. It loses unsynced data in a power cut."""

import fcntl
import os
import struct

from machines import shell

# EXT4_IOC_SHUTDOWN, and its flag that writes neither data nor the journal.
SHUT_DOWN = 0x8004587D
NO_LOG_FLUSH = 2


class Disk:
    def __init__(self, image, size, mount_point):
        self.image = image
        self.mount_point = mount_point
        mount_point.mkdir(parents=True)
        shell(f"mkfs.ext4 -q -N 100000 {image} {size}")
        self.mount()

    def mount(self):
        # A new loop device, because the mount namespaces of other machines may still hold the former one.
        device = shell(f"losetup --find --show {self.image}")
        shell(f"trap 'losetup --detach {device}' EXIT; mount {device} {self.mount_point}")

    def stop(self):
        """Drops all unsynced data, and fails each access until the next `mount`."""
        folder = os.open(self.mount_point, os.O_RDONLY)
        fcntl.ioctl(folder, SHUT_DOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(folder)
