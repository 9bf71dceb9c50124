"""The machines of one case, and the switch between them."""

import ctypes
from functools import cached_property

from machines import shell
from machines.machine import SUBNET, Machine

CLONE_NEWNS = 0x00020000
CLONE_NEWNET = 0x40000000


class Network:
    """Moves the calling thread into new namespaces for networks and mounts, from where it reaches all machines."""

    def __init__(self, regent, folder):
        self.regent = regent
        self.folder = folder
        self.booted = []
        self.last_number = 0
        # All machines have this folder as /opt.
        self.shared = folder / "opt"
        self.shared.mkdir()
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), "cannot create namespaces; run this test as root")
        # Without an address of its own, a bridge takes that of a port, which may go away.
        shell(f"""
            mount --make-rprivate /
            ip link set lo up; ip link add switch address 02:00:00:00:01:00 type bridge
            ip address add {SUBNET}.200/24 dev switch; ip link set switch up""")

    def boot(self, host=None, **disks):
        """Starts the next machine: m1, m2 and so on. `Machine` explains the arguments."""
        self.last_number += 1
        return self._start(Machine(self, f"m{self.last_number}", host or self.last_number, **disks))

    @cached_property
    def laptop(self):
        """A machine that belongs to no cluster. It starts at its first use."""
        return self._start(Machine(self, "laptop", 100))

    def _start(self, machine):
        machine.power_on()
        self.booted.append(machine)
        return machine

    def close(self):
        for machine in list(self.booted):
            machine.destroy()
