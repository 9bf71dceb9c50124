"""Thousands of agents in one process. Each has a connection and a lease of its own, and answers each command with its id.

They send the frames of a real client, apart from its pings. An agent that loses its connection or its lease ends the process.
"""

import asyncio
import random

from dev_cluster import DevCluster
from overload import Connection, prepare_for_many_clients

# Agents that connect at the same time.
MAX_CONNECTING = 64
KEEPALIVES_PER_TTL = 3


class SimulatedAgent:
    def __init__(self, name: str, connection: Connection, ttl: float) -> None:
        self.name = name
        self.connection = connection
        self.ttl = ttl
        self.lease = {"name": f"agent/{name}"}
        self.renewals = 0

    async def lead(self) -> float:
        """Takes the agent's lease, and returns the interval of heartbeats."""
        await self.connection.upgrade(self.name, replica="simulated")
        hello = {"protocol": 3, "runtimeId": "custom", "sessions": [], "leases": []}
        self.connection.send_frame("hello", hello)
        key = (await self.expect("welcome"))["key"]
        self.connection.send_frame("lease_campaign", {**self.lease, "ttlMs": round(self.ttl * 1000)})
        self.lease["token"] = (await self.expect("lease_granted"))["token"]
        self.renew()
        self.connection.send_frame("hello", {**hello, "leases": [self.lease], "key": key})
        return min((await self.expect("welcome"))["heartbeatMs"] / 1000, self.ttl / KEEPALIVES_PER_TTL)

    async def keep_alive(self, interval: float) -> None:
        await asyncio.sleep(random.uniform(0, interval))
        while True:
            self.renew()
            self.connection.send_frame("heartbeat", {})
            await asyncio.sleep(interval)

    def renew(self) -> None:
        self.renewals += 1
        self.connection.send_frame("lease_keepalive", {**self.lease, "seq": self.renewals})

    async def answer_commands(self) -> None:
        while True:
            command = await self.expect("command")
            run = {"commandId": command["commandId"], "run": command["run"]}
            self.connection.send_frame("ack", run)
            self.connection.send_frame("complete", {**run, "result": self.name})

    async def expect(self, kind: str) -> dict:
        while (frame := await self.connection.next_frame())["type"] != kind:
            assert frame["type"] not in ("error", "lease_lost", "lease_refused"), f"{self.name}: {frame}"
        return frame["payload"]


async def serve(cluster: DevCluster, names: list[str], labels: dict[str, str], ttl: float) -> None:
    connecting = asyncio.Semaphore(MAX_CONNECTING)

    async def run(name: str) -> None:
        async with connecting:
            connection = await Connection.open(cluster)
            status, _ = await connection.write("POST /api/v1/agents/register", {"agentId": name, "labels": labels})
            assert status < 300, status
            agent = SimulatedAgent(name, connection, ttl)
            interval = await agent.lead()
        await asyncio.gather(agent.keep_alive(interval), agent.answer_commands())

    await asyncio.gather(*map(run, names))


def main(cluster: DevCluster, names: list[str], labels: dict[str, str], ttl: float) -> None:
    prepare_for_many_clients()
    asyncio.run(serve(cluster, names, labels, ttl))
