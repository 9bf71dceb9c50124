"""Waits for the end of commands and rollouts.

The node holds a request until the record ends, in slices, so that the client soon leaves a frozen node. If a node does
not hold a request, the client reads the record after a pause instead.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from . import errors
from ._transport import ATTEMPT_TIMEOUT, Kind, Transport, backoff, new_key, now
from .errors import RegentError

WAIT_SECONDS = 5
# A node holds no more requests of one user.
MAX_WAITING_REQUESTS = 128
# Bounds of the pause after a request that the node has not held.
INITIAL_PAUSE = 0.05
MAX_PAUSE = 2.0
# Pauses grow so that all callers together read about this often. More reads would slow the commands that they wait for.
READS_PER_SECOND = 50
# Minimum time between two requests for changes. A large rollout changes thousands of times in a second.
CHANGE_INTERVAL = 0.1

R = TypeVar("R", bound=Mapping[str, Any])


class Waiter:
    """Makes all waiting requests of one client, because they share the limit of a node."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting_requests = 0
        # Event and loop of each caller that pauses, oldest first.
        self._paused: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    async def follow(
        self,
        target: str,
        record: R,
        *,
        has_ended: Callable[[R], bool],
        on_record: Callable[[R], None],
        wants_changes: bool,
        note: str,
    ) -> R:
        """Returns the record at `target` once it has ended. Adds `note` to an error.

        `on_record` gets `record` and each later answer. With `wants_changes`, the node also answers after a change.
        """
        was_answered_early = False
        asked_at = now() - CHANGE_INTERVAL
        pauses = backoff(INITIAL_PAUSE, MAX_PAUSE)
        while True:
            on_record(record)
            if has_ended(record):
                self._end_oldest_pause()
                return record
            if was_answered_early or self._waiting_requests >= MAX_WAITING_REQUESTS:
                await self._pause(next(pauses))
            elif wants_changes:
                await asyncio.sleep(asked_at + CHANGE_INTERVAL - now())

            asked_at = now()
            revision = record.get("revision") if wants_changes else None
            try:
                record = cast(R, await self.request("GET", target, waits=True, changed_after=revision))
            except RegentError as error:
                error.add_note(note)
                raise
            has_news = has_ended(record) or (revision is not None and record.get("revision", 0) > revision)
            was_answered_early = not has_news and now() - asked_at < WAIT_SECONDS

    async def _pause(self, seconds: float) -> None:
        seconds += random.uniform(0, 2) * len(self._paused) / READS_PER_SECOND
        ended = asyncio.Event()
        self._paused[ended] = asyncio.get_running_loop()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await ended.wait()
        finally:
            self._paused.pop(ended, None)

    def _end_oldest_pause(self) -> None:
        """Lets the next caller take the place of one whose wait has ended."""
        if ended := next(iter(self._paused), None):
            self._paused.pop(ended).call_soon_threadsafe(ended.set)

    async def request(
        self, method: str, target: str, body: object = None, *, waits: bool, changed_after: int | None = None
    ) -> Any:
        """Returns a record. With `waits`, the node may first hold the request for one slice."""
        transport = self._transport
        key = new_key() if method == "POST" else None
        timeout = min(ATTEMPT_TIMEOUT, transport.timeout)
        query = f"?wait={WAIT_SECONDS}s" + ("" if changed_after is None else f"&changedAfter={changed_after}")

        async def ask(node: int) -> Any:
            return await transport.attempt(node, method, target, body, key, timeout)

        async def ask_and_wait(node: int) -> Any:
            # The node holds too many requests, or knows no `wait`. If the cause is another one, `ask` raises it again.
            with contextlib.suppress(errors.Busy, errors.InvalidRequest):
                return await transport.attempt(node, method, target + query, body, key, timeout + WAIT_SECONDS)
            return await ask(node)

        kind: Kind = "read" if method == "GET" else "write"
        if not waits or self._waiting_requests >= MAX_WAITING_REQUESTS:
            async with await transport.short_requests():
                return await transport.retry(ask, kind)
        self._waiting_requests += 1
        try:
            return await transport.retry(ask_and_wait, kind, extra_time=WAIT_SECONDS)
        finally:
            self._waiting_requests -= 1
