"""Part of the suite `agents`: three replicas of the guide's ledger, while replicas and nodes are killed and frozen."""

import asyncio
import contextlib
import signal
import sqlite3
import time
from pathlib import Path

import faults
from cluster import PATIENCE, examples
from faults import wait_until
from network import has_open

BATCH = 20
GUIDE = "docs/build/agents.md"
# Records the token of each transaction that the ledger has accepted.
AUDIT = """
PRAGMA journal_mode = WAL;
CREATE TABLE accepted (token INTEGER);
CREATE TRIGGER audit AFTER UPDATE ON fence BEGIN INSERT INTO accepted VALUES (new.token); END;
"""
REFUSAL = "RuntimeError: a newer leader has written"
# The most that the cluster allows. On a busy machine, one command can meet several lost leases.
MAX_ATTEMPTS = 100


def is_frozen(process: int) -> bool:
    return all("State:\tT" in (thread / "status").read_text() for thread in Path(f"/proc/{process}/task").iterdir())


async def send_all(bed: faults.Testbed) -> list[int]:
    """Returns the results, in the order of sending. Raises `ActionFailed` if a command does not complete."""
    commands = bed.client.commands

    async def send_batch() -> list[str]:
        bed.sent += BATCH
        return [await commands.create("ledger", "book", {"amount": 1}, max_attempts=MAX_ATTEMPTS) for _ in range(BATCH)]

    results, queued = [], await send_batch()
    while queued:
        batch, queued = queued, [] if bed.is_calm else await send_batch()
        for command in batch:
            results.append(await commands.wait(command))
            bed.completed += 1
    return results


async def test_each_command_is_booked_once_and_no_former_leader_writes(tmp_path: Path) -> None:
    async def freeze_replica() -> None:
        """Freezes the leader where it is most dangerous: in its handler, directly before its write."""
        with ledger:
            ledger.execute("BEGIN IMMEDIATE")
            replica = (await bed.leader()).pid
            # A handler that waits for the lock has the database open. The first one may have ended just before.
            for _ in range(2):
                await asyncio.sleep(0.3)
                await wait_until(lambda: has_open(replica, "ledger.db"))
            bed.send_signal(replica, signal.SIGSTOP)
            # Threads stop one after the other, and a late one would freeze with the lock.
            await wait_until(lambda: is_frozen(replica))
        await bed.progress(2 * BATCH + 1)
        bed.send_signal(replica, signal.SIGCONT)

    with contextlib.closing(sqlite3.connect(tmp_path / "ledger.db", timeout=PATIENCE)) as ledger:
        ledger.executescript(examples("sql", GUIDE)[0] + AUDIT)
        start = time.monotonic()
        async with faults.Testbed.start(tmp_path, "ledger", examples("python", GUIDE)[1]) as bed:
            async with asyncio.TaskGroup() as tasks:
                sending = tasks.create_task(send_all(bed))
                await bed.cause([bed.kill_replica, bed.kill_node, freeze_replica, bed.freeze_node])
            results = sending.result()
        tokens = [token for (token,) in ledger.execute("SELECT token FROM accepted ORDER BY rowid")]

    refused = (tmp_path / "replicas.log").read_text().count(REFUSAL)
    print(f"{len(results)} commands in {time.monotonic() - start:.0f} s; faults: {dict(bed.caused)}")
    print(f"{len(set(tokens))} leaders, {len(tokens) - len(results)} repeated writes, {refused} refused ones")
    assert results == list(range(1, len(results) + 1))
    assert tokens == sorted(tokens)
    assert len(set(tokens)) > bed.caused["kill_replica"] + bed.caused["freeze_replica"]
    assert refused > 0, "no former leader has tried to write"
