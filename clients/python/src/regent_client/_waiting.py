"""Waits for commands, rollouts, sessions and homes.

The node holds a request until the record changes or ends, in slices, so that the client soon leaves a frozen node. If a
node does not hold a request, the client reads the record after a pause instead.
"""

import asyncio
import contextlib
import random
from collections.abc import Callable, Mapping
from typing import Any, TypeVar, cast

from . import errors
from ._transport import ATTEMPT_TIMEOUT, Answer, Kind, Transport, backoff, new_key, now
from .errors import RegentError

INDEX_HEADER = "X-Regent-Index"
WAIT_SECONDS = 5
# A node holds no more requests of one user.
MAX_WAITING_REQUESTS = 128
# Bounds of the pause after a request that the node has not held.
INITIAL_PAUSE = 0.05
MAX_PAUSE = 2.0
# Pauses grow so that all callers together read about this often. More reads would slow the commands that they wait for.
READS_PER_SECOND = 50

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
        change_interval: float = 0,
    ) -> R:
        """Returns the command or rollout at `target` once it has ended. Adds `note` to an error.

        `on_record` gets `record` and each later answer. With `wants_changes`, the node also answers after a change,
        about once in `change_interval` seconds at most.
        """

        def is_done(latest: R) -> bool:
            on_record(latest)
            return has_ended(latest)

        revision = record.get("revision")
        known = Answer(record, {"ETag": f'"{revision}"', INDEX_HEADER: str(revision)})
        try:
            return await self._until(target, known, is_done, wants_changes, change_interval)
        except RegentError as error:
            error.add_note(note)
            raise

    async def until(self, target: str, is_done: Callable[[R], bool]) -> R:
        """Returns the first record at `target` that `is_done` accepts. It sees the current one, then each change."""
        return await self._until(target, await self._ask("GET", target, None, ""), is_done, True, 0)

    async def _until(
        self, target: str, answer: Answer, is_done: Callable[[R], bool], wants_changes: bool, change_interval: float
    ) -> R:
        was_answered_early = is_too_frequent = False
        pauses = backoff(INITIAL_PAUSE, MAX_PAUSE)
        while not is_done(answer.record):
            if was_answered_early or self._waiting_requests >= MAX_WAITING_REQUESTS:
                await self._pause(next(pauses))
            # After a quick change, only the end of the record cuts the interval short.
            seconds = change_interval if is_too_frequent else WAIT_SECONDS
            query = f"wait={round(seconds * 1000)}ms"
            if wants_changes and not is_too_frequent:
                query += f"&changedAfter={answer.headers.get(INDEX_HEADER, 0)}"

            asked_at, known = now(), answer.headers.get("ETag")
            answer = await self._ask("GET", target, None, query)
            waited, has_news = now() - asked_at, answer.headers.get("ETag") != known
            was_answered_early = waited < seconds and not (has_news and wants_changes)
            is_too_frequent = wants_changes and has_news and waited < change_interval and not is_too_frequent
        self._end_oldest_pause()
        return cast(R, answer.record)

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

    async def request(self, method: str, target: str, body: object = None, *, waits: bool) -> Any:
        """Returns a record. With `waits`, the node may first hold the request for one slice."""
        return (await self._ask(method, target, body, f"wait={WAIT_SECONDS * 1000}ms" if waits else "")).record

    async def _ask(self, method: str, target: str, body: object, wait_query: str) -> Answer:
        transport = self._transport
        key = new_key() if method == "POST" else None
        timeout = min(ATTEMPT_TIMEOUT, transport.timeout)

        async def ask(node: int) -> Answer:
            return await transport.answer(node, method, target, body, key, timeout)

        async def ask_and_wait(node: int) -> Answer:
            waiting = f"{target}{'&' if '?' in target else '?'}{wait_query}"
            # The node holds too many requests, or knows no `wait`. If the cause is another one, `ask` raises it again.
            with contextlib.suppress(errors.Busy, errors.InvalidRequest):
                return await transport.answer(node, method, waiting, body, key, timeout + WAIT_SECONDS)
            return await ask(node)

        kind: Kind = "read" if method == "GET" else "write"
        if not wait_query or self._waiting_requests >= MAX_WAITING_REQUESTS:
            async with await transport.short_requests():
                return await transport.retry(ask, kind)
        self._waiting_requests += 1
        try:
            return await transport.retry(ask_and_wait, kind, extra_time=WAIT_SECONDS)
        finally:
            self._waiting_requests -= 1
