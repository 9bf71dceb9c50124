"""Three nodes and three replicas of an agent, and the faults that the suite `agents` causes among them.

One fault happens at a time, and lasts until commands have completed despite it. Nodes and replicas reach each other
only through the proxies of `Network`. The sender connects directly, so it also meets nodes that are cut off.

REGENT_TEST_SEED repeats the random choices of a run, though not its timing. REGENT_TEST_COMMANDS shortens a run.
"""

import asyncio
import collections
import contextlib
import datetime
import itertools
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from cluster import PATIENCE, REGENT
from network import Network

from regent_client import AsyncClient, RegentError, errors

COMMANDS = int(os.environ.get("REGENT_TEST_COMMANDS", 10_000))
SEED = int(os.environ.get("REGENT_TEST_SEED", random.randrange(1 << 32)))
NODES = 3
REPLICAS = 3
# Commands that must complete during a fault.
PROGRESS = 20
# Below the range of ports for outgoing connections, one of which could otherwise take the port of a stopped node.
PORTS = range(10_000, 32_768)

Process = subprocess.Popen[bytes]
Fault = Callable[[], Awaitable[None]]


@dataclass
class Node:
    url: str
    # URL of its proxy.
    advertised_url: str
    command: list[str]
    process: Process


@dataclass
class Leader:
    pid: int
    token: int


class Testbed:
    def __init__(self, folder: Path, agent: str, program: str, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.agent = agent
        self.random = random.Random(SEED)
        self.network = Network(stack)
        # The sender counts its commands, and those that have completed.
        self.sent = 0
        self.completed = 0
        self.caused = collections.Counter[str]()
        # Whether the faults are over, so that the sender may end.
        self.is_calm = False
        self.nodes: list[Node] = []
        self.replicas: list[Process] = []
        # Exit code of each replica that has ended, by process id.
        self.exits: dict[int, int] = {}
        self._program = program
        self._stack = stack
        self._admin_token = secrets.token_hex(32)
        self._agent_token = ""
        self._start_nodes()
        self.client = AsyncClient([node.url for node in self.nodes], self._admin_token, timeout=PATIENCE)

    @classmethod
    @contextlib.asynccontextmanager
    async def start(cls, folder: Path, agent: str, program: str) -> AsyncIterator["Testbed"]:
        """Starts the nodes, and keeps replicas of a Python program running, as a supervisor does."""
        print(f"\nREGENT_TEST_SEED={SEED}; logs are in {folder}")
        with contextlib.ExitStack() as stack:
            bed = cls(folder, agent, program, stack)
            async with bed.client, asyncio.TaskGroup() as tasks:
                await bed._register()
                supervisor = tasks.create_task(bed._supervise())
                yield bed
                supervisor.cancel()

    def _start_nodes(self) -> None:
        for name, secret in {"admin.token": self._admin_token, "cluster.secret": secrets.token_hex(32)}.items():
            (self.folder / name).touch(0o600)
            (self.folder / name).write_text(secret)
        ports = list(itertools.islice(free_ports(), 2 * NODES))
        http, peer = ports[:NODES], ports[NODES:]
        peer_proxies = [self.network.proxy(peer[n], self._pid_of(n)) for n in range(NODES)]
        members = ",".join(f"{n + 1}=127.0.0.1:{port}" for n, port in enumerate(peer_proxies))
        for n in range(NODES):
            # The replicas still reach a node that is cut off from the other nodes.
            advertised_url = f"http://127.0.0.1:{self.network.proxy(http[n], lambda: None)}"
            flags = (
                f"server --node-id {n + 1} --data node-{n + 1} --members {members}"
                f" --http 127.0.0.1:{http[n]} --advertise-http {advertised_url}"
                f" --peer 127.0.0.1:{peer[n]} --advertise-peer 127.0.0.1:{peer_proxies[n]}"
                " --cluster-secret-file cluster.secret --bootstrap-token-file admin.token"
            )
            command = [REGENT, *flags.split()]
            process = self._spawn(command, f"node-{n + 1}.log")
            self.nodes.append(Node(f"http://127.0.0.1:{http[n]}", advertised_url, command, process))

    def _pid_of(self, node: int) -> Callable[[], int]:
        return lambda: self.nodes[node].process.pid

    def _spawn(self, command: list[str], log: str, **variables: str) -> Process:
        with (self.folder / log).open("a") as file:
            env = {**os.environ, **variables}
            process = subprocess.Popen(command, cwd=self.folder, env=env, stdout=file, stderr=file)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    async def _register(self) -> None:
        for node in self.nodes:
            await self._serves(node)
        await self.client.request("POST", "/agents/register", {"agentId": self.agent})
        self._agent_token = (await self.client.request("POST", f"/agents/{self.agent}/token"))["token"]

    async def _serves(self, node: Node) -> None:
        async with asyncio.timeout(PATIENCE), AsyncClient(node.url, self._admin_token) as client:
            while True:
                assert node.process.poll() is None, f"the node at {node.url} has ended"
                with contextlib.suppress(RegentError):
                    await client.request("GET", "/agents")
                    return
                await asyncio.sleep(0.05)

    async def _supervise(self) -> NoReturn:
        while True:
            for ended in [replica for replica in self.replicas if replica.poll() is not None]:
                self.exits[ended.pid] = ended.returncode
                self.replicas.remove(ended)
            while len(self.replicas) < REPLICAS:
                urls = ",".join(node.advertised_url for node in self.random.sample(self.nodes, NODES))
                command = [sys.executable, "-c", self._program]
                self.replicas.append(
                    self._spawn(command, "replicas.log", REGENT_URL=urls, REGENT_TOKEN=self._agent_token)
                )
            await asyncio.sleep(0.05)

    async def cause(self, faults: Sequence[Fault]) -> None:
        """Causes faults in turn until enough commands were sent, and each fault has happened."""
        for number, fault in enumerate(itertools.cycle(faults)):
            await self.progress(self.random.randint(PROGRESS, PROGRESS + COMMANDS // 50))
            if self.sent >= COMMANDS and number >= len(faults):
                break
            with (self.folder / "faults.log").open("a") as log:
                print(datetime.datetime.now(datetime.UTC), fault.__name__, file=log)
            await fault()
            self.caused[fault.__name__] += 1
        self.is_calm = True

    async def progress(self, commands: int = PROGRESS) -> None:
        """Waits for further commands. The timeout applies to each one, so a stall fails and a busy machine does not."""
        goal = self.completed + commands
        while self.completed < goal:
            await self._completion_after(self.completed)

    async def _completion_after(self, completed: int) -> None:
        await wait_until(lambda: self.completed > completed)

    async def lease(self) -> Leader | None:
        with contextlib.suppress(errors.NotFound):
            lease = await self.client.request("GET", f"/leases/agent%2F{self.agent}")
            if lease["holder"]:
                return Leader(int(lease["holder"].rpartition("/")[2].partition("-")[0]), lease["token"])
        return None

    async def leader(self) -> Leader:
        """Waits until a living replica holds the lease."""
        async with asyncio.timeout(PATIENCE):
            while not (leader := await self.lease()) or not self.replica(leader.pid):
                await asyncio.sleep(0.05)
        return leader

    def replica(self, pid: int) -> Process | None:
        return next((replica for replica in self.replicas if replica.pid == pid), None)

    def send_signal(self, pid: int, number: signal.Signals) -> None:
        """Sends a signal to a replica, unless it has ended."""
        if replica := self.replica(pid):
            replica.send_signal(number)

    async def kill_replica(self) -> None:
        self.send_signal((await self.leader()).pid, signal.SIGKILL)
        await self.progress()

    async def kill_node(self) -> None:
        await self._restart_node(signal.SIGKILL)

    async def stop_node(self) -> None:
        await self._restart_node(signal.SIGTERM)

    async def _restart_node(self, number: signal.Signals) -> None:
        node = await self._choose_node()
        node.process.send_signal(number)
        await wait_until(lambda: node.process.poll() is not None)
        await self.progress()
        node.process = self._spawn(node.command, f"node-{self.nodes.index(node) + 1}.log")
        await self._serves(node)

    async def freeze_node(self) -> None:
        node = await self._choose_node()
        node.process.send_signal(signal.SIGSTOP)
        await self.progress()
        node.process.send_signal(signal.SIGCONT)
        await self._serves(node)

    async def cut_node(self) -> None:
        node = await self._choose_node()
        with self.network.cutting(node.process.pid):
            await self.progress()
        await self._serves(node)

    async def _choose_node(self) -> Node:
        """Returns the leader of the nodes in more than half of all cases."""
        leader = (await self.client.request("GET", "/cluster"))["leader"]
        return self.nodes[leader - 1] if leader and self.random.random() < 0.5 else self.random.choice(self.nodes)


def free_ports() -> Iterator[int]:
    for port in random.sample(PORTS, len(PORTS)):
        with contextlib.suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not condition():
            await asyncio.sleep(0.02)
