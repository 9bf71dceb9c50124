#!/usr/bin/env python3
"""Prints a Markdown table of the times in which sessions recover from the loss of their program or their machine.

    benches/failover.py --regent target/release/regent

Starts `regent dev` and agents with `--isolation sandbox` on this machine, so it needs bubblewrap and slirp4netns.
A session answers when a node returns its page with the next generation. A machine is lost directly after a renewal
of its lease, which is the worst case: its agent is frozen, so no connection closes, and its sessions are killed.
"""

import argparse
import contextlib
import http.client
import os
import signal
import statistics
import tempfile
import time
from pathlib import Path

from dev_cluster import DevCluster, until

KILL_TRIALS = 9
MANY_SESSIONS = 200


def processes(file, text):
    """Returns the pids of the processes with a text in this file of /proc."""
    found = []
    for path in Path("/proc").glob(f"[0-9]*/{file}"):
        with contextlib.suppress(OSError):
            if text.encode() in path.read_bytes():
                found.append(int(path.parent.name))
    return found


class Cluster(DevCluster):
    def answers(self, name, generation):
        with contextlib.suppress(http.client.IncompleteRead):
            page = self.request("GET", "/", Host=f"{name}.localhost").read()
            return f"generation</th><td>{generation}<".encode() in page

    @contextlib.contextmanager
    def lost(self, name, agent):
        """Loses the machine of an agent, and yields the time of that."""
        (deadline,) = (self.folder / name / "deadlines").glob("[0-9]*")
        shims = processes("cmdline", f"\0shim\0{self.folder / name}/")
        before = deadline.read_bytes()
        until(lambda: deadline.read_bytes() != before)
        start = time.monotonic()
        agent.send_signal(signal.SIGSTOP)
        try:
            for pid in shims:
                os.kill(pid, signal.SIGKILL)
            yield start
        finally:
            agent.kill()
            agent.wait()


def program_killed(cluster, group, isolation, **settings):
    cluster.start_agent(group, group, 60, isolation)
    times = []
    for name in (f"{group}-{trial}" for trial in range(KILL_TRIALS)):
        cluster.create(name, group, "demo", restart="on-failure", **settings)
        until(lambda: cluster.answers(name, 1))
        (pid,) = set(processes("environ", f"REGENT_SESSION={name}\0")) & set(processes("cmdline", "internal\0demo\0"))
        start = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        until(lambda: cluster.answers(name, 2))
        times.append(time.monotonic() - start)
    return f"median {statistics.median(times):.3f} s, maximum {max(times):.3f} s"


def machine_lost(cluster, host_timeout):
    group = f"lost-{host_timeout}"
    agent = cluster.start_agent(group, group, host_timeout)
    cluster.create(group, group, "demo", exclusive=True)
    until(lambda: cluster.answers(group, 1))
    cluster.start_agent(f"{group}-spare", group, host_timeout)
    with cluster.lost(group, agent) as start:
        # A request for the page would wait for the frozen agent.
        until(lambda: cluster.running_on(f"{group}-spare"), 0.01)
        until(lambda: cluster.answers(group, 2))
        return f"{time.monotonic() - start:.2f} s"


def many_lost(cluster):
    agent = cluster.start_agent("many", "many", 20)
    for number in range(MANY_SESSIONS):
        cluster.create(f"many-{number}", "many", "sleep", exclusive=True)
    until(lambda: cluster.running_on("many") == MANY_SESSIONS, 0.1)
    cluster.start_agent("many-spare", "many", 20)
    with cluster.lost("many", agent):
        expiry = time.monotonic() + cluster.api("GET", "leases/host%2Fmany")["remainingMs"] / 1000
        until(lambda: cluster.api("GET", "sessions?agent=many-spare&limit=1")["total"] == MANY_SESSIONS, 0.01)
        placed = time.monotonic() - expiry
        until(lambda: cluster.running_on("many-spare") == MANY_SESSIONS, 0.1)
        return f"{placed:.2f} s; all run after {time.monotonic() - expiry:.1f} s"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--regent", default="target/debug/regent", help="path of the binary [default: %(default)s]")
    regent = parser.parse_args().regent
    with (
        tempfile.TemporaryDirectory(prefix="regent-bench-", ignore_cleanup_errors=True) as folder,
        Cluster.start(regent, Path(folder)) as cluster,
    ):
        print("| | time |\n| --- | --- |")
        for title, measure in {
            "program killed, without isolation": lambda: program_killed(cluster, "plain", "none"),
            "program killed, in a sandbox": lambda: program_killed(cluster, "boxed", "sandbox"),
            "program killed, exclusive": lambda: program_killed(cluster, "only", "sandbox", exclusive=True),
            "machine lost, host timeout 5 s": lambda: machine_lost(cluster, 5),
            "machine lost, host timeout 60 s": lambda: machine_lost(cluster, 60),
            f"{MANY_SESSIONS} sessions, from the expiry until all are placed": lambda: many_lost(cluster),
        }.items():
            print(f"| {title} | {measure()} |", flush=True)


if __name__ == "__main__":
    main()
