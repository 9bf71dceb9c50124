#!/usr/bin/env python3
"""Prints how a cluster copes with agents that reconnect all at once, and with more writers than it can serve.

    benches/overload.py --regent target/release/regent

The clients speak HTTP and WebSocket without a library, because they share their processors with the nodes.
"""

import argparse
import asyncio
import contextlib
import gc
import json
import os
import random
import resource
import struct
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from dev_cluster import TIMEOUT, DevCluster, until

# Seconds, as in Regent's agent.
OPEN_TIMEOUT = 3
WELCOME_TIMEOUT = 10
INITIAL_BACKOFF = 0.5
MAX_BACKOFF = 10
# The load is measured for SECONDS, after this many seconds.
WARM_UP = 15
SECONDS = 20
# Number of writers that keeps the leader busy without a queue.
MODEST_WRITERS = 256
TEXT, CLOSE = 1, 8
# The default of a node. That of `regent dev` asks each agent for a heartbeat every second.
SERVER_TIMEOUTS = ("--stale-after", "30s")


class Connection:
    """A connection to one of the nodes, as the admin."""

    def __init__(self, token: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.token = token
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, cluster: DevCluster) -> "Connection":
        host, port = random.choice(cluster.file["nodes"])["http"].removeprefix("http://").split(":")
        return cls(cluster.file["admin_token"], *await asyncio.open_connection(host, port))

    async def request(self, line: str, headers: str, body: bytes = b"") -> tuple[int, dict[str, str]]:
        """Returns the status and the headers of the response."""
        head = f"{line} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
        self.writer.write(head.encode() + body)
        status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        fields = dict(line.split(": ", 1) for line in lines)
        await self.reader.readexactly(int(fields.get("content-length", 0)))
        return int(status.split()[1]), fields

    async def write(self, line: str, body: object) -> tuple[int, dict[str, str]]:
        headers = f"Authorization: Bearer {self.token}\r\nContent-Type: application/json\r\n"
        return await self.request(line, headers, json.dumps(body).encode())

    def send_frame(self, kind: str, payload: object) -> None:
        text = json.dumps({"type": kind, "payload": payload}).encode()
        # The mask is zero.
        self.writer.write(struct.pack("!BBHI", 0x80 | TEXT, 0x80 | 126, len(text), 0) + text)

    async def next_frame(self) -> dict:
        while True:
            first, length = await self.reader.readexactly(2)
            if length >= 126:
                length = int.from_bytes(await self.reader.readexactly(2 if length == 126 else 8))
            content = await self.reader.readexactly(length)
            if first & 0xF == CLOSE:
                raise ConnectionError("the node closed the connection")
            if first & 0xF == TEXT:
                return json.loads(content)

    async def upgrade(self, agent: str, replica: str = "") -> None:
        query = f"agent_id={agent}&protocol=3" + (f"&replica={replica}" if replica else "")
        headers = (
            f"X-Agent-API-Key: {self.token}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        )
        status, _ = await self.request(f"GET /api/v1/agents/connect?{query}", headers)
        if status != 101:
            raise ConnectionError(f"the node answered {status}")

    async def join(self, agent: str) -> float:
        """Returns the interval of the agent's heartbeats."""
        self.send_frame("hello", {"protocol": 3, "runtimeId": agent, "sessions": [], "leases": []})
        while (frame := await self.next_frame())["type"] != "welcome":
            pass
        return frame["payload"]["heartbeatMs"] / 1000

    async def send_heartbeats(self, interval: float) -> None:
        while True:
            await asyncio.sleep(interval)
            self.send_frame("heartbeat", {})


async def run_agent(cluster: DevCluster, agent: str, online: dict[str, Connection]) -> None:
    backoff = INITIAL_BACKOFF
    while True:
        with contextlib.suppress(OSError, EOFError), contextlib.ExitStack() as stack:
            async with asyncio.timeout(OPEN_TIMEOUT):
                connection = await Connection.open(cluster)
                stack.callback(connection.writer.close)
                await connection.upgrade(agent)
            async with asyncio.timeout(WELCOME_TIMEOUT):
                interval = await connection.join(agent)
            backoff = INITIAL_BACKOFF
            online[agent] = connection
            stack.callback(online.pop, agent, None)
            stack.callback(asyncio.create_task(connection.send_heartbeats(interval)).cancel)
            while True:
                await connection.next_frame()
        await asyncio.sleep(random.uniform(0, backoff))
        backoff = min(2 * backoff, MAX_BACKOFF)


async def register(cluster: DevCluster, agents: list[str]) -> None:
    connection = await Connection.open(cluster)
    for agent in agents:
        status, _ = await connection.write("POST /api/v1/agents/register", {"agentId": agent, "platform": "bench"})
        assert status < 300, status
    connection.writer.close()


def revision(cluster: DevCluster) -> int:
    return int(cluster.request("GET", "/api/v1/users?limit=1").headers["X-Regent-Index"])


async def register_all(cluster: DevCluster, count: int) -> list[str]:
    agents = [f"agent-{number}" for number in range(count)]
    await asyncio.gather(*(register(cluster, agents[first::64]) for first in range(64)))
    return agents


async def reconnect(cluster: DevCluster, agents: list[str]) -> None:
    count = len(agents)
    online: dict[str, Connection] = {}
    tasks = [asyncio.create_task(run_agent(cluster, agent, online)) for agent in agents]
    for name in ("connect", "reconnect"):
        before, start = await asyncio.to_thread(revision, cluster), time.monotonic()
        while online:
            online.popitem()[1].writer.transport.abort()
        while len(online) < count and time.monotonic() - start < TIMEOUT:
            await asyncio.sleep(0.1)
        seconds, connected = time.monotonic() - start, len(online)
        changes = await asyncio.to_thread(revision, cluster) - before
        print(f"{name}: {connected} of {count} agents after {seconds:.1f} s, {changes / count:.1f} entries each")
    for task in tasks:
        task.cancel()


async def run_writer(cluster: DevCluster, statuses: Counter[int]) -> None:
    connection = await Connection.open(cluster)
    with contextlib.closing(connection.writer):
        while True:
            status, headers = await connection.write(
                "PUT /api/v1/users/admin/quota", {"sessions": random.randrange(1, 1000)}
            )
            statuses[status] += 1
            if status == 429:
                await asyncio.sleep(int(headers["retry-after"]) * random.uniform(1, 2))


async def write(cluster: DevCluster, writers: int) -> None:
    statuses: Counter[int] = Counter()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run_writer(cluster, statuses)) for _ in range(writers)]
        await asyncio.sleep(WARM_UP)
        statuses.clear()
        await asyncio.sleep(SECONDS)
        shares = ", ".join(f"{status}: {count / statuses.total():.1%}" for status, count in sorted(statuses.items()))
        print(f"{writers} writers: {statuses[200] / SECONDS:.0f} writes per second; {shares}")
        for task in tasks:
            task.cancel()


@contextlib.contextmanager
def held_lease(regent: str, cluster: DevCluster) -> Iterator[None]:
    urls = ",".join(node["http"] for node in cluster.file["nodes"])
    variables = os.environ | {"REGENT_URL": urls, "REGENT_TOKEN": cluster.file["admin_token"]}
    with subprocess.Popen([regent, "lease", "hold", "job", "--", "sleep", "1h"], env=variables) as holder:
        try:
            until(lambda: cluster.request("GET", "/api/v1/leases/job").status == 200, 0.05)
            yield
            print("the lease was", "kept" if holder.poll() is None else "lost")
        finally:
            holder.terminate()


def prepare_for_many_clients() -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # With thousands of tasks, the collector would take half of the clients' time.
    gc.disable()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    parser.add_argument("--agents", type=int, default=10_000, help="0 skips them")
    parser.add_argument("--writers", type=int, default=19_000, help="0 skips them")
    arguments = parser.parse_args()
    prepare_for_many_clients()
    with tempfile.TemporaryDirectory() as temporary:
        if arguments.agents:
            with DevCluster.start(arguments.regent, Path(temporary) / "agents", *SERVER_TIMEOUTS) as cluster:
                asyncio.run(reconnect(cluster, asyncio.run(register_all(cluster, arguments.agents))))
        if arguments.writers:
            folder = Path(temporary) / "writers"
            with DevCluster.start(arguments.regent, folder) as cluster, held_lease(arguments.regent, cluster):
                for count in (MODEST_WRITERS, arguments.writers):
                    asyncio.run(write(cluster, count))


if __name__ == "__main__":
    main()
