"""The suite `agents`: three replicas of the guide's ledger, while replicas and nodes are killed and frozen."""

import asyncio
import collections
import contextlib
import itertools
import os
import random
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from cluster import PATIENCE, Cluster, examples, start_dev

from regent_client import AsyncClient, RegentError

COMMANDS = 10_000
BATCH = 20
GUIDE = "docs/build/agents.md"
# Records the token of each transaction that the ledger has accepted.
AUDIT = """
PRAGMA journal_mode = WAL;
CREATE TABLE accepted (token INTEGER);
CREATE TRIGGER audit AFTER UPDATE ON fence BEGIN INSERT INTO accepted VALUES (new.token); END;
"""
REFUSAL = "RuntimeError: a newer leader has written"


class Faults:
    """Starts the replicas, and causes one fault at a time. Each lasts until the ledger has made progress despite it."""

    def __init__(self, cluster: Cluster, folder: Path, stack: contextlib.ExitStack) -> None:
        self.cluster, self.folder, self.stack = cluster, folder, stack
        self.client = AsyncClient(cluster.urls, cluster.token, timeout=PATIENCE)
        self.log = stack.enter_context((folder / "processes.log").open("a"))
        self.ledger = stack.enter_context(contextlib.closing(sqlite3.connect(folder / "ledger.db", timeout=PATIENCE)))
        self.ledger.executescript(examples("sql", GUIDE)[0] + AUDIT)
        self.token = cluster.agent_token("ledger")
        for _ in range(3):
            self.start_replica()

    def start(self, command: list[str], **variables: str) -> int:
        env = {**os.environ, **variables}
        process = subprocess.Popen(command, cwd=self.folder, env=env, stdout=self.log, stderr=self.log)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process.pid

    def start_replica(self) -> None:
        urls = ",".join(random.sample(self.cluster.urls, 3))
        self.start([sys.executable, "-c", examples("python", GUIDE)[1]], REGENT_URL=urls, REGENT_TOKEN=self.token)

    def entries(self) -> int:
        return int(self.ledger.execute("SELECT count(*) FROM entries").fetchone()[0])

    async def progress(self, entries: int = 20) -> None:
        """Waits for further entries. The timeout applies to each one, so a stall fails and a busy machine does not."""
        goal = min(self.entries() + entries, COMMANDS)
        while (booked := self.entries()) < goal:
            await self.entry_after(booked)

    async def entry_after(self, booked: int) -> None:
        await wait_until(lambda: self.entries() > booked)

    async def leading_replica(self) -> int:
        lease = await self.client.request("GET", "/leases/agent%2Fledger")
        return int(lease["holder"].rpartition("/")[2].partition("-")[0])

    async def kill_replica(self) -> None:
        os.kill(await self.leading_replica(), signal.SIGKILL)
        await self.progress()
        self.start_replica()

    async def freeze_replica(self) -> None:
        """Freezes the leader where it is most dangerous: in its handler, directly before its write."""
        replica = await self.leading_replica()
        with self.ledger:
            self.ledger.execute("BEGIN IMMEDIATE")
            # A handler that waits for the lock has the database open. The first one may have ended just before.
            for _ in range(2):
                await asyncio.sleep(0.3)
                await wait_until(lambda: has_open(replica, "ledger.db") or self.entries() == COMMANDS)
            os.kill(replica, signal.SIGSTOP)
        try:
            await self.progress()
        finally:
            os.kill(replica, signal.SIGCONT)

    async def kill_node(self) -> None:
        node = random.choice(self.cluster.nodes)
        os.kill(node["pid"], signal.SIGKILL)
        await self.progress()
        node["pid"] = self.start(node["command"])
        await self.rejoined(node["http"])

    async def freeze_node(self) -> None:
        node = random.choice(self.cluster.nodes)
        os.kill(node["pid"], signal.SIGSTOP)
        try:
            await self.progress()
        finally:
            os.kill(node["pid"], signal.SIGCONT)
        await self.rejoined(node["http"])

    async def rejoined(self, url: str) -> None:
        async with asyncio.timeout(PATIENCE), AsyncClient(url, self.cluster.token) as node:
            while True:
                with contextlib.suppress(RegentError):
                    await node.request("GET", "/agents/ledger")
                    return

    async def cause(self) -> collections.Counter[str]:
        caused = collections.Counter[str]()
        for fault in itertools.cycle([self.kill_replica, self.kill_node, self.freeze_replica, self.freeze_node]):
            await self.progress(random.randrange(100, 400))
            if self.entries() > COMMANDS - 200:
                break
            await fault()
            caused[fault.__name__] += 1
        return caused


def has_open(process: int, name: str) -> bool:
    for link in Path(f"/proc/{process}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if link.readlink().name == name:
                return True
    return False


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not condition():
            await asyncio.sleep(0.05)


async def send_all(client: AsyncClient) -> list[int]:
    """Returns the results, in the order of sending. Raises `ActionFailed` if a command does not complete."""

    async def send_batch() -> list[str]:
        return [await client.commands.create("ledger", "book", {"amount": 1}) for _ in range(BATCH)]

    results, queued = [], await send_batch()
    for remaining in reversed(range(COMMANDS // BATCH)):
        batch, queued = queued, await send_batch() if remaining else []
        results += [await client.commands.wait(command) for command in batch]
    return results


async def test_each_command_is_booked_once_and_no_former_leader_writes(tmp_path: Path) -> None:
    with start_dev(tmp_path / "dev") as cluster, contextlib.ExitStack() as stack:
        faults, start = Faults(cluster, tmp_path, stack), time.monotonic()
        sender = AsyncClient(cluster.urls, cluster.token, timeout=PATIENCE)
        async with asyncio.TaskGroup() as tasks:
            results, caused = tasks.create_task(send_all(sender)), tasks.create_task(faults.cause())

        tokens = [token for (token,) in faults.ledger.execute("SELECT token FROM accepted ORDER BY rowid")]
        refused = (tmp_path / "processes.log").read_text().count(REFUSAL)
        print(f"\n{COMMANDS} commands in {time.monotonic() - start:.0f} s; faults: {dict(caused.result())}")
        print(f"{len(set(tokens))} leaders, {len(tokens) - COMMANDS} repeated writes, {refused} refused ones")
        assert results.result() == list(range(1, COMMANDS + 1))
        assert tokens == sorted(tokens)
        assert len(set(tokens)) > caused.result()["kill_replica"] + caused.result()["freeze_replica"]
        assert refused > 0, "no former leader has tried to write"
