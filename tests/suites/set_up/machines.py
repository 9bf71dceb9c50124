"""Empty machines with systemd, the users and units of the package, and a network of their own."""

import json
import subprocess
import sysconfig
import time
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[3]
SUBNET = "172.30.6"
# Limit of each command and each wait, in seconds. Longer than `regent join` waits for a service.
TIMEOUT = 200
DAY = 86_400
SERVICES = "regent regent-agent@one"
FAKE_CLOCK = [
    f"LD_PRELOAD=/usr/lib/{sysconfig.get_config_var('MULTIARCH')}/faketime/libfaketimeMT.so.1",
    "FAKETIME_TIMESTAMP_FILE=/etc/clock",
    "FAKETIME_CACHE_DURATION=1",
    "FAKETIME_DONT_FAKE_MONOTONIC=1",
]


def eventually(check, *arguments):
    """Repeats a function until its assertions hold, and returns its result."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return check(*arguments)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


class Network:
    """The machines of one case. The laptop belongs to no cluster, and has the bridge that connects the others."""

    def __init__(self, regent, folder):
        self.regent = regent
        self.folder = folder
        self.machines = []

    def __enter__(self):
        self.laptop = Machine(self, "laptop", 100)
        # Without an address of its own, a bridge takes that of a port, which may go away.
        self.laptop.run("ip link add eth0 address 02:00:00:00:00:01 type bridge")
        self.laptop.install()
        return self

    def __exit__(self, *_):
        for machine in [*self.machines, self.laptop]:
            machine.destroy()

    def boot(self):
        """Starts the next machine: m1, m2 and so on."""
        number = len(self.machines) + 1
        machine = Machine(self, f"m{number}", number)
        self.machines.append(machine)
        cable = f"ip link add {machine.name} netns {self.laptop.pid} type veth peer eth0 netns {machine.pid}"
        subprocess.run(cable.split(), check=True)
        self.connect(machine)
        machine.install()
        return machine

    def connect(self, machine):
        self.laptop.run(f"ip link set {machine.name} master eth0 up")

    def cut_off(self, machine):
        self.laptop.run(f"ip link set {machine.name} nomaster")


class Machine:
    def __init__(self, network, name, number):
        self.network = network
        self.name = name
        self.address = f"{SUBNET}.{number}"
        self.url = f"https://{self.address}:8000"
        self.environment = ["PATH=/usr/sbin:/usr/bin", "HOME=/home/operator", "LANG=C.UTF-8"]
        command = [PROJECT / "tests/support/systemd/machine.sh", network.folder / name, network.regent]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.pid = int(self.holder.stdout.readline())

    def install(self):
        """Configures the network, and does what the deb does. The suite `release` tests the deb itself."""
        self.run(f"""
            hostname {self.name}; mkdir -p ~; ln -sf /usr/local/bin/regent /usr/bin/regent
            ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip route add default via {SUBNET}.254""")
        for unit in PROJECT.glob("deploy/systemd/*.service"):
            self.write(f"/usr/lib/systemd/system/{unit.name}", unit.read_text())
        self.run("sh -s configure", (PROJECT / "deploy/release/deb/postinst").read_text())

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
        command = f"nsenter --target {self.pid} --all --root --wd env -i -C /srv".split()
        command += [*self.environment, "bash", "-euo", "pipefail", "-c", script]
        result = subprocess.run(command, input=stdin, capture_output=True, errors="replace", timeout=TIMEOUT)
        with open(self.network.folder / "log", "a") as log:
            log.write(f"{time.strftime('%X')} {self.name}$ {script}\n{result.stdout}{result.stderr}")
        return result

    def json(self, command):
        return json.loads(self.run(f"{command} -o json"))

    def write(self, path, text):
        self.run(f"cat > {path}", text + "\n")

    def use_fake_clock(self):
        """Lets `set_clock` control the commands and services that start later."""
        self.set_clock(0)
        self.run(f"systemctl set-environment {' '.join(FAKE_CLOCK)}")
        self.environment += FAKE_CLOCK

    def set_clock(self, seconds_ahead):
        self.run(f"echo {seconds_ahead:+} > /etc/clock.new; mv /etc/clock.new /etc/clock")

    def power_off(self):
        """Kills the services and the sessions. The files stay."""
        self.run(f"systemctl kill --signal KILL {SERVICES}; systemctl stop {SERVICES}")

    def power_on(self):
        """Starts the enabled services, with a new boot id."""
        self.run("cat /proc/sys/kernel/random/uuid > /run/boot_id; systemctl start --no-block multi-user.target")

    def destroy(self):
        """Logs the journal, and ends the machine with all of its files."""
        if self.holder.poll() is None:
            self.attempt("journalctl --no-pager")
            self.holder.communicate(timeout=TIMEOUT)
