"""Machines with systemd, disks that lose unsynced data in a power cut, and one calendar for all."""

import fcntl
import json
import os
import shutil
import struct
import subprocess
import threading
import time
from pathlib import Path

import machines
from machines import DAY, FAKE_CLOCK, PROJECT, SUBNET

DISK_SIZE = "20G"
# EXT4_IOC_SHUTDOWN, and its flag that writes neither data nor the journal.
SHUT_DOWN = 0x8004587D
NO_LOG_FLUSH = 2
# Limit of each wait, in seconds. Sessions leave a lost machine after 90 s.
PATIENCE = 300


class Violation(Exception):
    """A broken promise. Unlike a failed assertion, it is never retried."""


def require(condition, message):
    if not condition:
        raise Violation(message)


def shell(script):
    return subprocess.check_output(["bash", "-ec", script], text=True).strip()


class Rack:
    """The machines, and the switch between them. Users and checkers run outside of the machines."""

    def __init__(self, regent, folder, fault):
        self.folder = folder
        self.regent = shutil.copy(regent, folder / "regent")
        self.fault = fault
        self.machines = []
        self.last_number = 0
        self.day = 0
        self.failure = None
        # All machines have this folder as /opt.
        self.shared = shutil.copytree(Path(__file__).with_name("programs"), folder / "opt")
        self.advance(0)
        shell(f"""
            ip link set lo up; ip link add switch address 02:00:00:00:01:00 type bridge
            ip address add {SUBNET}.100/24 dev switch; ip link set switch up""")

    def add_machine(self):
        self.last_number += 1
        machine = Machine(self, self.last_number)
        machine.power_on()
        return machine

    def advance(self, days):
        """Sets all wall clocks forward, and so the time of the log. Leases and save intervals take real time."""
        self.day += days
        (self.shared / "clock.new").write_text(f"+{self.day * DAY}\n")
        (self.shared / "clock.new").rename(self.shared / "clock")

    def named(self, name):
        return next(machine for machine in self.machines if machine.name == name)

    def reachable(self):
        machines = [machine for machine in self.machines if machine.is_connected]
        assert machines, "all machines are off"
        return machines

    def admin(self, command, stdin=""):
        """Runs a command as root on the first machine where it succeeds, and returns its output."""
        *others, last = self.reachable()
        for machine in others:
            result = machine.attempt(command, stdin)
            if result.returncode == 0:
                return result.stdout.strip()
        return last.run(command, stdin)

    def query(self, command):
        return json.loads(self.eventually(self.admin, f"{command} -o json"))

    def eventually(self, check, *arguments):
        """Repeats a function until its assertions hold. Ends at once if another thread has failed."""
        deadline = time.monotonic() + PATIENCE
        while not self.failure:
            try:
                return check(*arguments)
            except (AssertionError, subprocess.TimeoutExpired) as error:
                require(time.monotonic() < deadline, f"no progress for {PATIENCE} s: {error}")
            time.sleep(1)
        raise self.failure

    def spawn(self, function, *arguments):
        """Starts a thread whose failure ends the year."""

        def run():
            try:
                function(*arguments)
            except Exception as error:
                self.failure = self.failure or error

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def say(self, text):
        print(f"{time.strftime('%X')} day {self.day}: {text}")


def clock_variables(file):
    return [*(variable.replace("/etc/clock", str(file)) for variable in FAKE_CLOCK), "NO_FAKE_STAT=1"]


class Machine(machines.Machine):
    def __init__(self, rack, number):
        self.network = rack
        self.name = f"m{number}"
        self.address = f"{SUBNET}.{number}"
        self.mac = f"02:00:00:00:00:{number:02x}"
        self.url = f"https://{self.address}:8000"
        self.environment = [
            "PATH=/usr/sbin:/usr/bin",
            "HOME=/home/operator",
            "LANG=C.UTF-8",
            *clock_variables("/opt/clock"),
        ]
        self.folder = rack.folder / self.name
        self.disk = self.folder / "layers"
        self.files = self.disk / "upper"
        self.journal = rack.folder / f"{self.name}.journal"
        self.is_connected = False
        self.disk.mkdir(parents=True)
        (self.folder / "opt").symlink_to(rack.shared)
        shell(f"mkfs.ext4 -q -N 100000 {self.folder}/disk {DISK_SIZE}")

    def power_on(self):
        # A new loop device, because the mount namespaces of other machines may still hold the former one.
        device = shell(f"losetup --find --show {self.folder}/disk")
        shell(f"mount {device} {self.disk}; losetup --detach {device}")
        self.configure_systemd()
        command = [PROJECT / "tests/support/systemd/machine.sh", self.folder, self.network.regent]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.pid = int(self.holder.stdout.readline())
        with open(self.journal, "a") as journal:
            follow = f"nsenter --target {self.pid} --all --root --wd journalctl --follow --output with-unit"
            self.reader = subprocess.Popen(follow.split(), stdout=journal)
        shell(f"ip link add {self.name} type veth peer eth0 address {self.mac} netns {self.pid}")
        self.install()
        self.connect()
        self.run("systemctl daemon-reload; systemctl start --no-block multi-user.target")

    def configure_systemd(self):
        variables = [*clock_variables("/opt/clock"), "REGENT_TEST_TIME_LAPSE=1"]
        if self.network.fault:
            variables.append(f"REGENT_TEST_FAULT={self.network.fault}")
        settings = self.disk / "systemd"
        settings.mkdir(exist_ok=True)
        (settings / "system.conf").write_text(f"[Manager]\nDefaultEnvironment={' '.join(variables)}\n")
        # The journal must survive a full disk. It keeps the real date, like the logs of the checkers.
        (settings / "journald.conf").write_text("[Journal]\nStorage=volatile\n")
        journal = settings / "system/systemd-journald.service.d"
        journal.mkdir(parents=True, exist_ok=True)
        (journal / "clock.conf").write_text("[Service]\nEnvironment=LD_PRELOAD=\n")

    def connect(self):
        shell(f"ip link set {self.name} master switch up")
        self.is_connected = True

    def cut_off(self):
        self.is_connected = False
        shell(f"ip link set {self.name} nomaster")

    def shut_down(self):
        """Stops the units as `systemctl poweroff` does."""
        self.is_connected = False
        self.write(
            "/run/systemd/system/off.target",
            "[Unit]\nDefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target",
        )
        self.run("systemctl start --job-mode=replace-irreversibly off.target; sync --file-system /")
        self.power_off()

    def stop_disk(self):
        disk = os.open(self.disk, os.O_RDONLY)
        fcntl.ioctl(disk, SHUT_DOWN, struct.pack("I", NO_LOG_FLUSH))
        os.close(disk)

    def power_off(self):
        """Ends the machine without a last packet or write."""
        self.cut_off()
        self.stop_disk()
        shell(f"ip link delete {self.name}")
        self.holder.communicate(timeout=PATIENCE)
        self.reader.wait(timeout=PATIENCE)
        shell(f"umount --lazy {self.disk}")
