"""An empty machine with systemd, a disk, and the users and units of the package."""

import json
import shutil
import subprocess
import sysconfig
import time

from machines import PROJECT, TIMEOUT, shell
from machines.disk import Disk

SUBNET = "172.30.6"
STORE = "/var/lib/regent-homes"
DISK_SIZE = "20G"
OFF_TARGET = "[Unit]\nDefaultDependencies=no\nRequires=shutdown.target\nAfter=shutdown.target"


class Machine:
    def __init__(self, network, name, host, store_size=None, disk_size=None, store_path=STORE):
        """`host` is the last part of the address. With `store_size`, a second disk is mounted at `store_path`."""
        self.network = network
        self.name = name
        self.move_to(host)
        self.environment = ["PATH=/usr/sbin:/usr/bin", "HOME=/home/operator", "LANG=C.UTF-8"]
        self.folder = network.folder / name
        self.journal = network.folder / f"{name}.journal"
        self.clock = network.shared / f"{name}.clock"
        self.is_connected = False
        self.disks = [Disk(self.folder / "disk", disk_size or DISK_SIZE, self.folder / "layers")]
        if store_size:
            self.disks.append(Disk(self.folder / "store", store_size, self.path(store_path)))
        (self.folder / "opt").symlink_to(network.shared)
        self._configure_journal()

    def move_to(self, host):
        """Sets the address for the next boot."""
        self.host = host
        self.address = f"{SUBNET}.{host}"
        self.url = f"https://{self.address}:8000"

    def _configure_journal(self):
        """Lets the journal survive a full disk, and keep the real date like the log of the commands."""
        settings = self.folder / "layers/systemd"
        drop_ins = settings / "system/systemd-journald.service.d"
        drop_ins.mkdir(parents=True)
        (drop_ins / "clock.conf").write_text("[Service]\nEnvironment=LD_PRELOAD=\n")
        (settings / "journald.conf").write_text("[Journal]\nStorage=volatile\n")

    def run(self, script, stdin=""):
        """Runs a script that must succeed, and returns its output."""
        result = self.attempt(script, stdin)
        assert result.returncode == 0, f"{self.name}$ {script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def fails(self, script, *phrases):
        """Runs a script that must fail with all of these phrases."""
        result = self.attempt(script)
        output = result.stdout + result.stderr
        assert result.returncode != 0, f"{self.name}$ {script}\nhas succeeded: {output}"
        for phrase in phrases:
            assert phrase in output, f"{self.name}$ {script}\ndoes not say {phrase!r}: {output}"

    def attempt(self, script, stdin=""):
        """Runs a script as root in /srv, and logs it."""
        command = self._inside("env -i -C /srv")
        command += [*self.environment, "bash", "-euo", "pipefail", "-c", script]
        result = subprocess.run(command, input=stdin, capture_output=True, errors="replace", timeout=TIMEOUT)
        with open(self.network.folder / "log", "a") as log:
            log.write(f"{time.strftime('%X')} {self.name}$ {script}\n{result.stdout}{result.stderr}")
        return result

    def _inside(self, command):
        return f"nsenter --target {self.pid} --all --root --wd {command}".split()

    def json(self, command):
        return json.loads(self.run(f"{command} -o json"))

    def write(self, path, text):
        self.run(f"cat > {path}", text + "\n")

    def path(self, file):
        """Returns the path at which the test reaches a file that the machine has written, also while it is off."""
        return self.folder / "layers/upper" / file.removeprefix("/")

    def sync(self):
        """Lets all files that were written so far survive a power cut."""
        for disk in self.disks:
            shell(f"sync --file-system {disk.mount_point}")

    def add_service_variables(self, *variables):
        """Extends the environment of the services that start later, also after a reboot."""
        settings = f"[Manager]\nDefaultEnvironment={' '.join(variables)}\n"
        self.run("cat >> /etc/systemd/system.conf; systemctl daemon-reload", settings)
        self.sync()

    def use_fake_clock(self):
        """Lets `set_clock` control the commands and services that start later."""
        self.set_clock(0)
        variables = clock_variables(f"/opt/{self.clock.name}")
        self.add_service_variables(*variables)
        self.environment += variables

    def set_clock(self, seconds_ahead):
        staged = self.clock.with_suffix(".new")
        staged.write_text(f"{seconds_ahead:+}\n")
        staged.rename(self.clock)

    def connect(self):
        shell(f"ip link set {self.name} master switch up")
        self.is_connected = True

    def cut_off(self):
        self.is_connected = False
        shell(f"ip link set {self.name} nomaster")

    def power_on(self):
        """Boots with a new boot id, and starts the enabled services. Does not wait for them."""
        command = [PROJECT / "tests/support/systemd/machine.sh", self.folder, self.network.regent]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.pid = int(self.holder.stdout.readline())
        with open(self.journal, "a") as journal:
            self.reader = subprocess.Popen(self._inside("journalctl --follow --output with-unit"), stdout=journal)
        shell(f"ip link add {self.name} type veth peer eth0 address 02:00:00:00:00:{self.host:02x} netns {self.pid}")
        self._install()
        self.connect()
        self.run("systemctl start --no-block multi-user.target")

    def _install(self):
        """Configures the network, and does what the deb does. The suites `release` and `vm` test the deb itself."""
        self.run(f"""
            hostname {self.name}; mkdir -p ~; ln -sf /usr/local/bin/regent /usr/bin/regent
            ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip route add default via {SUBNET}.254""")
        for unit in PROJECT.glob("deploy/systemd/*.service"):
            self.write(f"/usr/lib/systemd/system/{unit.name}", unit.read_text())
        self.run("sh -s configure", (PROJECT / "deploy/release/deb/postinst").read_text())
        self.sync()

    def stop_units(self):
        """Stops the units as `systemctl poweroff` does."""
        self.is_connected = False
        self.write("/run/systemd/system/off.target", OFF_TARGET)
        self.run("systemctl start --job-mode=replace-irreversibly off.target")

    def shut_down(self):
        self.stop_units()
        self.sync()
        self.power_off()

    def power_off(self):
        """Ends the machine without a last packet or write."""
        self.cut_off()
        self.stop_disks()
        shell(f"ip link delete {self.name}")
        self.holder.communicate(timeout=TIMEOUT)
        self.reader.wait(timeout=TIMEOUT)
        self._unmount_disks()
        for disk in self.disks:
            disk.mount()

    def stop_disks(self):
        # The first disk comes last, because it has the mount point of the second.
        for disk in reversed(self.disks):
            disk.stop()

    def _unmount_disks(self):
        shell(f"umount --lazy {self.folder}/layers")

    def destroy(self):
        """Cuts the power, and deletes the disks."""
        if not self.holder.stdin.closed:
            self.power_off()
        self._unmount_disks()
        shutil.rmtree(self.folder)
        self.network.booted.remove(self)


def clock_variables(file):
    """Returns the environment of a program whose wall clock is ahead by the seconds in a file."""
    return [
        f"LD_PRELOAD=/usr/lib/{sysconfig.get_config_var('MULTIARCH')}/faketime/libfaketimeMT.so.1",
        f"FAKETIME_TIMESTAMP_FILE={file}",
        "FAKETIME_CACHE_DURATION=1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "NO_FAKE_STAT=1",
    ]
