#!/usr/bin/env python3
"""Counts the work of a node for one write and one renewal of a lease. Needs valgrind and strace.

    benches/counts.py --regent target/release/regent

Times vary by a third between runs, but these counts by less than a tenth. Exits with 1 if one exceeds its limit.

- Instructions and allocations are those of a single node under callgrind, in user space.
- Sleeps are the voluntary context switches of all threads, in a cluster of three nodes.
- Sends are the calls of `write` and `writev` in tokio's threads: messages, and wake-ups of another thread.
"""

import argparse
import http.client
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from dev_cluster import DevCluster, until

SESSIONS = 400
# Writes before the count. After 20,000 events, each new one also removes one.
WARM_UP = 21_000
REQUESTS = 1_000
# For the profile `release` on two cores, about a fifth above the measured counts.
LIMITS = {
    "write: instructions": 480_000,
    "write: allocations": 325,
    "write: sleeps of the leader": 25,
    "write: sleeps of the follower": 23,
    "write: sends of the leader": 9,
    "write: sends of the follower": 4.3,
    "renewal: instructions": 130_000,
    "renewal: allocations": 95,
}
# Functions that do not count, because the clock decides how often they run.
BACKGROUND = [
    "Turns>::place_queued::<regent_node::ids::command_id>",
    "SnapshotStore>::write",
    "PrometheusHandle>::run_upkeep",
]
# With prctl, rustix finds the address of the vDSO, which valgrind has unmapped.
WITHOUT_PRCTL = "strace -Df --seccomp-bpf --output=/dev/null --trace=prctl --inject=prctl:error=EINVAL".split()


class Client:
    """Sends one request after the other to a node, over one connection."""

    def __init__(self, cluster, node):
        self.connection = http.client.HTTPConnection(node["http"].removeprefix("http://"))
        self.headers = {"Authorization": f"Bearer {cluster.file['admin_token']}", "Content-Type": "application/json"}
        self.writes = 0

    def call(self, method, path, body=None):
        self.connection.request(method, f"/api/v1/{path}", body and json.dumps(body).encode(), self.headers)
        response = self.connection.getresponse()
        text = response.read()
        assert response.status < 300, text
        return json.loads(text)

    def write(self):
        """Replaces 256 bytes of tags, as the benchmark against etcd does."""
        self.writes += 1
        tags = [f"{self.writes:016x}{tag:016x}" for tag in range(8)]
        self.call("PATCH", f"sessions/s-{self.writes * 7 % SESSIONS}", {"tags": tags})

    def workloads(self):
        token = self.call("POST", "leases/counts/acquire", {"holder": "counts", "ttlMs": 600_000})["token"]
        return {"write": self.write, "renewal": lambda: self.call("POST", "leases/counts/renew", {"token": token})}


def create_sessions(cluster):
    for number in range(SESSIONS):
        cluster.create(f"s-{number}", "nowhere", "sleep", whenFull="queue")


def thread_counts(node):
    counts = {"sleeps": 0, "sends": 0}
    for thread in Path(f"/proc/{node['pid']}/task").iterdir():
        status = (thread / "status").read_text()
        counts["sleeps"] += int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[1])
        if status.startswith("Name:\ttokio"):
            counts["sends"] += int(re.search(r"syscw: (\d+)", (thread / "io").read_text())[1])
    return counts


def count_wakeups(regent, folder):
    with DevCluster.start(regent, folder) as cluster:
        create_sessions(cluster)
        leads = cluster.api("GET", "cluster")["leader"]
        leader, follower, _ = sorted(cluster.file["nodes"], key=lambda node: node["id"] != leads)
        nodes = {"leader": leader, "follower": follower}
        for name, request in Client(cluster, leader).workloads().items():
            before = {role: thread_counts(node) for role, node in nodes.items()}
            for _ in range(REQUESTS):
                request()
            for role, node in nodes.items():
                for what, count in thread_counts(node).items():
                    yield f"{name}: {what} of the {role}", count - before[role][what]


def count_instructions(regent, folder):
    with DevCluster.start(regent, folder, "--nodes", "1") as cluster:
        create_sessions(cluster)
        (node,) = cluster.file["nodes"]
        client = Client(cluster, node)
        for _ in range(WARM_UP):
            client.write()
    command = node["command"][: node["command"].index("--lifeline")]
    callgrind = ["valgrind", "--tool=callgrind", "--compress-strings=no", f"--callgrind-out-file={folder}/profile"]
    callgrind += [*(f"--toggle-collect=*{name}" for name in BACKGROUND), "--collect-atstart=yes", "--instr-atstart=no"]
    with subprocess.Popen([*WITHOUT_PRCTL, *callgrind, *command], stderr=subprocess.DEVNULL) as server:
        try:
            until(lambda: server.poll() is not None or is_ready(cluster), 0.2)
            assert server.poll() is None, "the node has ended under valgrind"

            def control(option):
                subprocess.run(["callgrind_control", option, str(server.pid)], capture_output=True, check=True)

            control("--instr=on")
            for number, (name, request) in enumerate(Client(cluster, node).workloads().items(), 1):
                request()
                control("--zero")
                for _ in range(REQUESTS):
                    request()
                control("--dump")
                profile = (folder / f"profile.{number}").read_text()
                yield f"{name}: instructions", int(re.search(r"\ntotals: (\d+)", profile)[1])
                allocations = re.findall(r"\ncfn=(?:m|c|re)alloc\ncalls=(\d+)", profile)
                assert allocations, "the node never called malloc; build it without the feature jemalloc"
                yield f"{name}: allocations", sum(map(int, allocations))
        finally:
            server.kill()


def is_ready(cluster):
    try:
        return cluster.request("GET", "/readyz").status == 200
    except OSError:
        return False


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--regent", required=True, type=Path, help="Regent executable, with the default features")
    parser.add_argument("--keep", type=Path, help="Keep the profiles below this folder, for callgrind_annotate")
    args = parser.parse_args()
    exceeded = False
    with tempfile.TemporaryDirectory() as temporary:
        for count in (count_wakeups, count_instructions):
            for name, total in count(args.regent.resolve(), (args.keep or Path(temporary)) / count.__name__):
                each, limit = total / REQUESTS, LIMITS.get(name, float("inf"))
                exceeded |= each > limit
                print(f"{name:36}{each:12,.1f}" + (f"   exceeds {limit:,}" if each > limit else ""), flush=True)
    sys.exit(exceeded)


if __name__ == "__main__":
    main()
