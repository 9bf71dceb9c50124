#!/usr/bin/env python3
"""Fills the budget of a cluster with records of the largest size, and prints what its nodes then take. Needs strace.

    benches/budget.py --regent target/release/regent

Runs once with a tenth of the budget and once with all of it. Fails if a node has ever had more memory than the cap.
"""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import random
import re
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import overload
from dev_cluster import DevCluster, until

MIB = 1 << 20
CAP = 1024 * MIB
# By the rule in docs/reference/security.md.
BUDGET = 270 * MIB
LISTS = ["commands", "agents", "sessions", "templates", "users", "tokens", "leases", "lease-prefixes", "secrets"]
# Streams and pages that each of the two users requests from each node, and never reads.
UNREAD = 100
# With syncs of 50 ms, the disk limits the commits, so that the clients can offer ten times as many.
SLOW_DISK = "strace -Df --seccomp-bpf --output=/dev/null --trace=fsync,fdatasync --inject=all:delay_exit=50000".split()

Request = tuple[str, str, object]


def text(size: int) -> str:
    return random.randbytes(size // 2).hex()


def small_objects(size: int) -> list[dict[str, int]]:
    """Returns the JSON that takes the most memory when it is parsed."""
    return [{"a": random.randrange(100, 1000)} for _ in range(size // len('{"a": 123}, '))]


def largest_records(number: int) -> Iterator[Request]:
    """Yields one request for each table that an operator can fill."""
    name = f"r{number}"
    labels = {text(60): text(60) for _ in range(64)}
    yield "POST", "agents/register", {"agentId": name, "metadata": small_objects(65_000), "labels": labels}
    if number < 120:
        yield "POST", "agents/away/commands", {"action": "a", "payload": small_objects(520_000)}
    if number < 200:
        yield "PUT", f"secrets/{name}", {"value": text(65_000)}
    if number < 900:
        spec = {"command": ["sleep"], "args": [text(8_000) for _ in range(7)]}
        yield "POST", "templates", {"metadata": {"name": name}, "spec": spec}
        tags = [text(256) for _ in range(32)]
        yield "POST", "sessions", {"template": name, "tags": tags, "whenFull": "queue", "placement": {"labels": labels}}
    yield "POST", "tokens", {"description": text(256)}
    yield "POST", f"leases/{name}{text(190)}/acquire", {"holder": text(200), "ttlMs": 3_600_000}


class Bench:
    def __init__(self, regent: str, cluster: DevCluster) -> None:
        self.regent = regent
        self.cluster = cluster
        self.nodes = cluster.file["nodes"]
        self.pids = [node["pid"] for node in self.nodes]
        self.operator = self.user("olga", "operator")
        self.sender = self.user("sam", "user")
        cluster.api("PUT", "cluster/budget", {"budget": f"{BUDGET // MIB}Mi"})
        cluster.api("POST", "agents/register", {"agentId": "away", "senders": {"users": ["sam"]}})

    def user(self, name: str, role: str) -> str:
        self.cluster.api("POST", "users", {"username": name, "password": text(20), "role": role})
        return self.cluster.api("POST", "tokens", {"user": name})["token"]

    def metric(self, name: str) -> float:
        return float(re.findall(rf"\n{name} (\S+)", self.cluster.request("GET", "/metrics").read().decode())[0])

    def memory(self, field: str) -> list[int]:
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return [int(re.findall(rf"{field}:\s+(\d+)", status)[0]) << 10 for status in statuses]

    def report_peak(self, what: str) -> None:
        peak = max(self.memory("VmHWM"))
        print(f"{what}: at most {peak // MIB} MiB on a node")
        assert peak < CAP

    def log_one_command(self) -> None:
        before = self.metric("regent_log_appended_bytes_total")
        agent = self.cluster.file["agents"][0]["id"]
        self.cluster.api("POST", f"agents/{agent}/commands?wait=30s", {"action": "unknown", "payload": text(60_000)})
        logged = self.metric("regent_log_appended_bytes_total") - before
        print(f"one command of 60 KB: {logged / 60_000:.2f} times its payload in the log")

    def fill(self, target: float) -> None:
        for number in itertools.count():
            requests = [(self.operator, request) for request in largest_records(number)]
            if number < 100:
                command = {"action": "a", "payload": small_objects(520_000)}
                requests.append((self.sender, ("POST", "agents/away/commands", command)))
            for token, (method, path, body) in requests:
                response = self.cluster.request(method, f"/api/v1/{path}", body, token=token)
                answer = response.read()
                if b"the cluster is full" in answer:
                    return
                assert response.status < 300, (path, answer)
            if target < BUDGET and self.metric("regent_records_bytes") >= target:
                return

    def read_all(self) -> None:
        for path in LISTS:
            cursor, worst = "", 0.0
            while cursor is not None:
                Path(f"/proc/{self.pids[0]}/clear_refs").write_text("5")
                before = self.memory("VmRSS")[0]
                query = f"limit=1000&cursor={cursor}" if cursor else "limit=1000"
                page = self.cluster.request("GET", f"/api/v1/{path}?{query}", token=self.operator).read()
                if len(page) > MIB // 2:
                    worst = max(worst, (self.memory("VmHWM")[0] - before) / len(page))
                cursor = json.loads(page).get("nextCursor")
            print(f"  {path}: a page adds at most {worst:.1f} times its bytes")

    async def read_nothing(self) -> None:
        connections = []
        for token, path, _ in itertools.product(
            (self.operator, self.sender), ("events?after=oldest", "commands"), range(3 * UNREAD)
        ):
            connection = await overload.Connection.open(self.cluster)
            assert isinstance(connection.writer.transport, asyncio.Transport)
            connection.writer.transport.pause_reading()
            head = f"GET /api/v1/{path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
            connection.writer.write(head.encode())
            connections.append(connection)
            # Lists come one after the other, as fast as a node answers them.
            await asyncio.sleep(0.01)
        await asyncio.sleep(5)
        for connection in connections:
            connection.writer.transport.abort()

    @contextlib.contextmanager
    def restarted(self, *wrapper: str) -> Iterator[None]:
        """Kills all nodes, and starts them again."""
        for pid in self.pids:
            os.kill(pid, signal.SIGKILL)
        time.sleep(3)  # So that the cluster corrects its time.
        commands = (node["command"][: node["command"].index("--lifeline")] for node in self.nodes)
        processes = [subprocess.Popen([*wrapper, *command], stderr=subprocess.DEVNULL) for command in commands]
        self.pids = [process.pid for process in processes]
        try:
            until(self.is_ready, 0.2)
            yield
        finally:
            for process in processes:
                process.kill()
                process.wait()
            self.pids = []

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            return self.cluster.request("GET", "/api/v1/users?limit=1").status == 200
        return False

    async def offer(self, rate: float, seconds: float) -> Counter[int]:
        """Replaces a large secret at a fixed rate, whatever the answers are."""
        statuses: Counter[int] = Counter()
        idle: list[overload.Connection] = []
        body = {"value": text(60_000)}

        async def write() -> None:
            connection = idle.pop() if idle else await overload.Connection.open(self.cluster)
            status, _ = await connection.write("PUT /api/v1/secrets/load", body)
            if overload.WARM_UP < time.monotonic() - start < overload.WARM_UP + seconds:
                statuses[status] += 1
            idle.append(connection)

        start = time.monotonic()
        async with asyncio.TaskGroup() as group:
            for number in range(int(rate * (overload.WARM_UP + seconds))):
                await asyncio.sleep(start + number / rate - time.monotonic())
                group.create_task(write())
        for connection in idle:
            connection.writer.close()
        return statuses

    def overload(self) -> None:
        with overload.held_lease(self.regent, self.cluster):
            best = asyncio.run(self.offer(100, 10))[200] / 10
            statuses = asyncio.run(self.offer(10 * best, 20))
            print(
                f"{statuses.total() / 20 / best:.1f} times {best:.0f} writes per second: {statuses[200] / 20 / best:.2f} "
                f"of that rate is committed, and {statuses[504] / statuses.total():.1%} of the answers are 504"
            )


def run(regent: str, folder: Path, part: float, agents: int) -> None:
    with DevCluster.start(regent, folder, *overload.SERVER_TIMEOUTS) as cluster:
        bench = Bench(regent, cluster)
        bench.log_one_command()
        cluster.api("PUT", "secrets/load", {"value": text(60_000)})
        names = asyncio.run(overload.register_all(cluster, agents))
        term = cluster.api("GET", "cluster")["term"]
        bench.fill(part * BUDGET)
        print(cluster.api("GET", "cluster/budget"))
        bench.report_peak("filled")
        bench.read_all()
        asyncio.run(bench.read_nothing())
        bench.report_peak("with unread lists and streams")
        print("elections:", cluster.api("GET", "cluster")["term"] - term)
        asyncio.run(overload.reconnect(cluster, names))
        bench.report_peak("with all agents")
        until(lambda: bench.metric('regent_agents{status="online"}') <= 1, 0.5)
        with bench.restarted():
            time.sleep(10)  # For the timers of the new leader.
            print(f"restart: {bench.metric('regent_log_appended_bytes_total') / MIB:.3f} MiB in the log")
            bench.report_peak("restarted")
        with bench.restarted(*SLOW_DISK):
            bench.overload()
            bench.report_peak("overloaded")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    parser.add_argument("--parts", type=float, nargs="+", default=[0.1, 1], help="of the budget")
    parser.add_argument("--agents", type=int, default=10_000)
    arguments = parser.parse_args()
    overload.prepare_for_many_clients()
    for part in arguments.parts:
        print(f"== {part:.0%} of {BUDGET // MIB} MiB")
        with tempfile.TemporaryDirectory() as temporary:
            run(arguments.regent, Path(temporary) / "dev", part, arguments.agents)


if __name__ == "__main__":
    main()
