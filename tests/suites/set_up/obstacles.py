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
