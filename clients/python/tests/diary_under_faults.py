"""Part of the suite `agents`: the records of commands never contradict the diary of the machine.

One sender queues commands with random cancels, timeouts, expiries and limits of attempts, while replicas and nodes are
killed, frozen, cut off and stopped. Some handlers end their own process. diary_claims.py has the claims.
"""

import asyncio
import collections
import contextlib
import json
import random
import signal
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import diary_agent
import faults
from cluster import PATIENCE
from diary_claims import History, Sent
from faults import COMMANDS, SEED, Leader, wait_until

from regent_client import errors

# Commands that are open at a time.
WINDOW = 20
# Commands between two whose handlers end their process. Each such end holds the queue for the TTL of the lease.
CRASH_INTERVAL = max(COMMANDS // 9, 100)
# Attempts in which such a handler ends its process, and `max_attempts` of its command.
CRASHES = [(1, 1), (1, None), (100, None), (100, 2)]
MAX_SHOWN_VIOLATIONS = 20


@dataclass
class Plan:
    number: int
    # Time that the handler works. None: until it is asked to stop.
    seconds: float | None = 0
    # Whether the handler asks if it is still valid.
    looks: bool = False
    raises: bool = False
    crashes: int = 0
    max_attempts: int | None = None
    timeout: float | None = None
    expires_in: float | None = None
    # Number of the command whose start triggers the cancel. -1 cancels immediately.
    cancel_at: int | None = None
    cancel_delay: float = 0

    @classmethod
    def choose(cls, number: int) -> "Plan":
        dice = random.Random(f"{SEED}/{number}")
        if number % CRASH_INTERVAL == CRASH_INTERVAL - 1:
            crashes, max_attempts = CRASHES[number // CRASH_INTERVAL % len(CRASHES)]
            return cls(number, crashes=crashes, max_attempts=max_attempts)
        plan = cls(number, looks=dice.random() < 0.5, raises=dice.random() < 0.05)
        plan.max_attempts = dice.choice([None, None, None, 1, 2, 5])
        if dice.random() < 0.2:
            # The start of the previous command is the moment shortly before the hand-out.
            plan.cancel_at = dice.choice([-1, number - 1, number - 1, number])
            plan.cancel_delay = dice.uniform(0, 0.01)
        if dice.random() < 0.07:
            plan.timeout = dice.uniform(0.001, 0.05)
        if dice.random() < 0.1:
            plan.expires_in = 10 ** dice.uniform(-3, 0.5)
        if plan.timeout or plan.cancel_at == number:
            plan.seconds = None if plan.looks and dice.random() < 0.5 else dice.uniform(0, 0.1)
        return plan

    def payload(self) -> dict[str, Any]:
        # A fault that holds a handler needs a command which nothing else ends.
        is_plain = self.cancel_at is None and not (self.timeout or self.expires_in or self.raises or self.crashes)
        return {**vars(self), "may_hold": is_plain and self.max_attempts is None}


class Diary:
    def __init__(self, path: Path) -> None:
        self.entries: list[dict[str, Any]] = []
        # Set when the command with this number has started or ended.
        self.reached = collections.defaultdict[int, asyncio.Event](asyncio.Event)
        self.held = asyncio.Queue[Leader]()
        self._path = path
        self._position = 0
        path.touch()

    async def follow(self) -> NoReturn:
        while True:
            self.read()
            await asyncio.sleep(0.005)

    def read(self) -> None:
        with self._path.open("rb") as file:
            file.seek(self._position)
            lines = [line for line in file if line.endswith(b"\n")]
        self._position += sum(map(len, lines))
        for entry in map(json.loads, lines):
            self.entries.append(entry)
            self.reached[entry["number"]].set()
            if entry["event"] == "held":
                self.held.put_nowait(Leader(entry["pid"], entry["token"]))


class Sender:
    def __init__(self, bed: faults.Testbed, diary: Diary) -> None:
        self._bed = bed
        self._commands = bed.client.commands
        self._diary = diary
        self._window = asyncio.Semaphore(WINDOW)

    async def send_all(self) -> list[Sent]:
        """Creates one command after the other, so that their numbers are their order in the queue."""
        sent: list[asyncio.Task[Sent]] = []
        self._diary.reached[-1].set()
        async with asyncio.TaskGroup() as tasks:
            while not self._bed.is_calm:
                await self._window.acquire()
                plan = Plan.choose(len(sent))
                command_id = await self._commands.create(
                    self._bed.agent,
                    "work",
                    plan.payload(),
                    expires_in=plan.expires_in,
                    timeout=plan.timeout,
                    max_attempts=plan.max_attempts,
                )
                sent.append(tasks.create_task(self._follow(plan, command_id)))
                self._bed.sent += 1
        return [task.result() for task in sent]

    async def _follow(self, plan: Plan, command_id: str) -> Sent:
        cancel, _ = await asyncio.gather(self._cancel(plan, command_id), self._wait(plan, command_id))
        record = await self._commands.get(command_id)
        self._window.release()
        return Sent(plan.number, record, plan.max_attempts, bool(plan.timeout), bool(plan.expires_in), cancel)

    async def _wait(self, plan: Plan, command_id: str) -> None:
        with contextlib.suppress(errors.ActionFailed):
            await self._commands.wait(command_id)
            self._bed.completed += 1
        self._diary.reached[plan.number].set()

    async def _cancel(self, plan: Plan, command_id: str) -> str | None:
        if plan.cancel_at is None:
            return None
        await self._diary.reached[plan.cancel_at].wait()
        await asyncio.sleep(plan.cancel_delay)
        try:
            record = await self._commands.cancel(command_id)
        except errors.WrongState:
            return "refused"
        return "ended" if record["completedAt"] else "requested"


class ReplicaFaults:
    """Faults of the leading replica: at a random moment, or while its handler is held."""

    def __init__(self, bed: faults.Testbed, diary: Diary) -> None:
        self._bed = bed
        self._diary = diary
        # Tokens of the leaders that were stopped in order.
        self.stopped_tokens: list[int] = []

    @contextlib.asynccontextmanager
    async def _in_handler(self, *, looks: bool) -> AsyncIterator[Leader]:
        """Holds a handler during the block. With `looks`, it then asks whether it is still valid."""
        draft = self._bed.folder / "hold.new"
        draft.write_text("looks" if looks else "")
        draft.rename(self._bed.folder / diary_agent.HOLD)
        async with asyncio.timeout(PATIENCE):
            leader = await self._diary.held.get()
        yield leader
        (self._bed.folder / f"held-{leader.pid}").unlink()

    async def kill_in_handler(self) -> None:
        async with self._in_handler(looks=False) as leader:
            self._bed.send_signal(leader.pid, signal.SIGKILL)
            await self._takeover_from(leader)

    async def freeze_replica(self) -> None:
        await self._freeze(await self._bed.leader())

    async def freeze_in_handler(self) -> None:
        async with self._in_handler(looks=self._bed.random.random() < 0.5) as leader:
            await self._freeze(leader)

    async def _freeze(self, leader: Leader) -> None:
        self._bed.send_signal(leader.pid, signal.SIGSTOP)
        await self._takeover_from(leader)
        self._bed.send_signal(leader.pid, signal.SIGCONT)

    async def cut_replica(self) -> None:
        leader = await self._bed.leader()
        with self._bed.network.cutting(leader.pid):
            await self._takeover_from(leader)

    async def cut_in_handler(self) -> None:
        async with self._in_handler(looks=True) as leader:
            with self._bed.network.cutting(leader.pid):
                await self._takeover_from(leader)

    async def reset_in_handler(self) -> None:
        """Breaks the connection, while the lease holds."""
        async with self._in_handler(looks=True) as leader:
            self._bed.network.reset(leader.pid)
        await self._bed.progress()

    async def cut_only_replica(self) -> None:
        """Lets the leader lose its lease in a handler, and get it back. The handler returns after the cut."""
        with contextlib.ExitStack() as standbys:
            async with self._in_handler(looks=False) as leader:
                for replica in self._bed.replicas:
                    if replica.pid != leader.pid:
                        standbys.enter_context(self._bed.network.cutting(replica.pid))
                        # Its campaign ends with its connection.
                        self._bed.network.reset(replica.pid)
                with self._bed.network.cutting(leader.pid):
                    await self._end_of(leader)
            await self._bed.progress()

    async def stop_replica(self) -> None:
        leader = await self._bed.leader()
        self._bed.send_signal(leader.pid, signal.SIGTERM)
        await self._exit_of(leader)

    async def stop_in_handler(self) -> None:
        async with self._in_handler(looks=True) as leader:
            self._bed.send_signal(leader.pid, signal.SIGTERM)
            log = self._bed.folder / "replicas.log"
            await wait_until(lambda: f" {leader.pid} agent diarist stops after" in log.read_text())
        await self._exit_of(leader)

    async def _exit_of(self, leader: Leader) -> None:
        await wait_until(lambda: leader.pid in self._bed.exits)
        # A handler may have ended the process first.
        assert self._bed.exits[leader.pid] in (0, diary_agent.CRASH_EXIT_CODE)
        if self._bed.exits[leader.pid] == 0:
            self.stopped_tokens.append(leader.token)
        await self._bed.progress()

    async def _takeover_from(self, leader: Leader) -> None:
        await self._end_of(leader)
        await self._bed.progress()

    async def _end_of(self, leader: Leader) -> None:
        async with asyncio.timeout(PATIENCE):
            while await self._bed.lease() == leader:
                await asyncio.sleep(0.1)


async def test_records_never_contradict_the_diary(tmp_path: Path) -> None:
    diary, start = Diary(tmp_path / "diary"), time.monotonic()
    async with faults.Testbed.start(tmp_path, "diarist", Path(diary_agent.__file__).read_text()) as bed:
        replica = ReplicaFaults(bed, diary)
        schedule = [
            *(replica.stop_in_handler, bed.kill_node, replica.cut_only_replica, replica.kill_in_handler),
            *(bed.freeze_node, replica.stop_replica, replica.cut_in_handler, bed.cut_node, replica.freeze_in_handler),
            *(replica.reset_in_handler, bed.kill_replica, bed.stop_node, replica.freeze_replica, replica.cut_replica),
        ]
        async with asyncio.TaskGroup() as tasks:
            following = tasks.create_task(diary.follow())
            tasks.create_task(bed.cause(schedule))
            commands = await Sender(bed, diary).send_all()
            following.cancel()
    diary.read()

    history = History(diary.entries, commands, replica.stopped_tokens)
    violations, occurrences = list(history.violations()), history.occurrences()
    exits = collections.Counter(bed.exits.values())
    print(f"{len(commands)} commands and {len(history.runs)} starts in {time.monotonic() - start:.0f} s")
    print(f"faults: {dict(bed.caused)}\nexit codes of replicas: {dict(exits)}\ncommands: {occurrences}")
    print(f"{len(violations)} violations", *violations[:MAX_SHOWN_VIOLATIONS], sep="\n")
    assert not violations
    assert exits.keys() == {0, -signal.SIGKILL, diary_agent.CRASH_EXIT_CODE}
    assert bed.caused.keys() == {fault.__name__ for fault in schedule}
    assert all(occurrences.values())
