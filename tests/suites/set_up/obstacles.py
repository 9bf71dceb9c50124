"""`regent init` and `regent join` fail or are killed. The cluster keeps its quorum, and the command works later."""

import signal

from machines import DAY, eventually
from machines.cluster import assert_healthy, join_command

# Needs a quorum.
WRITE = "regent lease hold probe --wait 30s -- true"
# Kinds of steps: the system call, a filter of strace, and the number of calls in one step.
STEPS = [
    ("/^rename", "", 1),  # Stores a file.
    ("write", "-P /srv/progress", 3),  # Reports its progress, such as before it starts a service.
    ("/^unlink", "-P /etc/regent/plan.json", 1),  # Finishes.
]
MAX_CALLS = 30
# Replaces the folder for former files by a link, as soon as it appears.
SWAP = """cd /var/lib/regent-agent
touch script-1.sh script-2.sh script-3.sh
for _ in $(seq 6000); do
  for name in former-*; do mv "$name" moved 2> /dev/null && ln -s /srv/victim "$name" && exit; done
  sleep 0.02
done
"""


def failed_checks(network):
    node = network.boot()
    node.run("regent init")
    newcomer = network.boot()
    newcomer.use_fake_clock()
    join = join_command(node)

    for machine in node, newcomer:
        for port in 7000, 8000:
            rule = f"INPUT -i eth0 -p tcp --dport {port} -j DROP"
            machine.run(f"iptables -A {rule}")
            newcomer.fails(join, "nothing was changed", f"{machine.address}:{port}")
            machine.run(f"iptables -D {rule}")
    # With the large differences, the certificate of the node is not valid.
    for seconds in -60, 60, -40 * DAY, 40 * DAY:
        newcomer.set_clock(seconds)
        newcomer.fails(join, "nothing was changed", "clock")
    eventually(assert_healthy, node)

    newcomer.set_clock(0)
    newcomer.run(join)
    eventually(assert_healthy, node, newcomer)


def killed_init(network):
    def check(machine, strace):
        if not is_killed(machine, f"{strace} regent init"):
            return False
        output = machine.run("regent init")
        assert "sudo regent join" in output and machine.run("regent cluster recovery-key") in output, output
        eventually(assert_healthy, machine)
        assert machine.run("regent agent list -o name") == machine.name
        return True

    at_each_step(network, check)


def killed_join(network):
    # A single node would lose its quorum if the newcomer became a voter too early.
    node = network.boot()
    node.run("regent init")

    def check(machine, strace):
        join = join_command(node)
        was_killed = is_killed(machine, f"{strace} {join}")
        if was_killed:
            node.run(WRITE)
            machine.run(join)
        eventually(assert_healthy, node, machine)
        assert set(node.run("regent agent list -o name").split()) == {node.name, machine.name}
        machine.run("regent leave")
        return was_killed

    at_each_step(network, check)


def hostile_agent(network):
    """Regression: `leave` moved the files of a compromised agent into any folder, and left a second replica enabled."""
    machine = network.boot()
    machine.run("regent init; systemctl enable --now regent-agent@two; mkdir /srv/victim")
    machine.write("/srv/swap.sh", SWAP)
    machine.run("chmod a+rX /srv /srv/swap.sh; systemd-run --uid regent-agent sh /srv/swap.sh")
    eventually(machine.run, "test -e /var/lib/regent-agent/script-3.sh")

    machine.run("regent leave --force")
    # The delays let the attacker win each race.
    machine.run("strace -o trace -e inject=/^rename:delay_enter=200ms regent init --set-aside")
    assert machine.run("ls /srv/victim") == ""
    eventually(machine.run, "test -e /var/lib/regent-agent/moved/script-3.sh")
    assert machine.run("systemctl is-enabled regent-agent@two || true") == "disabled"

    machine.fails("regent leave --force --dir /var/lib/regent-agent", "run this command as that user")


def at_each_step(network, check):
    """Calls `check` with a new machine and a prefix that kills a command at one step.

    `check` returns whether the command was killed.
    """
    for call, only, calls_per_step in STEPS:
        for number in range(1, MAX_CALLS, calls_per_step):
            machine = network.boot()
            was_killed = check(machine, f"strace -o trace {only} -e inject={call}:signal=KILL:when={number}")
            machine.destroy()
            if not was_killed:
                break
        assert number > 1 and not was_killed, f"unexpected number of calls of {call}: {number - 1}"


def is_killed(machine, command):
    status = int(machine.run(f"{command} > output 2> progress && echo 0 || echo $?; cat progress >&2"))
    assert status in (0, 128 + signal.SIGKILL), status
    return status != 0
