"""Sends commands to agents, and waits for their results.

The node holds a request until the command ends, in slices, so that the client soon leaves a frozen node. If a node does
not hold a request, the client reads the command after a pause instead.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import Callable
from typing import Any

from . import errors
from ._transport import ATTEMPT_TIMEOUT, Kind, Transport, backoff, new_key, now, route
from .errors import ActionFailed, RegentError, ResultRemoved
from .records import CommandProgress, CommandRecord

WAIT_SECONDS = 5
# A node holds no more requests of one user.
MAX_WAITING_REQUESTS = 128
# Bounds of the pause after a request that the node has not held.
INITIAL_PAUSE = 0.05
MAX_PAUSE = 2.0
# Pauses grow so that all callers together read about this often. More reads would slow the commands that they wait for.
READS_PER_SECOND = 50

OnProgress = Callable[[CommandProgress], object]


class AsyncCommands:
    """Commands with custom actions. Operators and the senders of an agent may send them."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting_requests = 0
        # Event and loop of each caller that pauses, oldest first.
        self._paused: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    async def send(
        self,
        agent: str,
        action: str,
        payload: Any = None,
        *,
        session: str | None = None,
        expires_in: float | None = None,
        timeout: float | None = None,
        max_attempts: int | None = None,
        on_progress: OnProgress | None = None,
    ) -> Any:
        """Sends a command, waits until it has completed, and returns its result. Raises `ActionFailed` otherwise.

        Takes the arguments of `create` and `wait`. If the caller is interrupted, the command goes on.
        """
        body = _body(action, payload, session, expires_in, timeout, max_attempts)
        # A waiting POST would hide the progress.
        record = await self._request("POST", route("agents", agent, "commands"), body, waits=on_progress is None)
        return await self._follow(record, on_progress)

    async def create(
        self,
        agent: str,
        action: str,
        payload: Any = None,
        *,
        session: str | None = None,
        expires_in: float | None = None,
        timeout: float | None = None,
        max_attempts: int | None = None,
    ) -> str:
        """Queues a command, and returns its id. `payload` is up to 512 KiB of JSON.

        The command waits for its turn without a limit, or for `expires_in` seconds. Its handler is asked to stop
        `timeout` seconds after the first hand-out. If leaders fail, up to `max_attempts` of them start it: 3 by
        default, and 1 means at most once.
        """
        body = _body(action, payload, session, expires_in, timeout, max_attempts)
        return (await self._request("POST", route("agents", agent, "commands"), body, waits=False))["commandId"]

    async def wait(self, command_id: str, *, on_progress: OnProgress | None = None) -> Any:
        """Waits until a command has completed, and returns its result. Raises `ActionFailed` otherwise.

        `on_progress` gets each new report of the handler that the cluster has stored. It runs on the client's event
        loop, so it must not block, or call a blocking `Client`.
        """
        record = await self._request("GET", route("commands", command_id), waits=on_progress is None)
        return await self._follow(record, on_progress)

    async def get(self, command_id: str) -> CommandRecord:
        return await self._request("GET", route("commands", command_id), waits=False)

    async def cancel(self, command_id: str) -> CommandRecord:
        """Cancels a command that waits, or asks its handler to stop. Raises `WrongState` once it has ended.

        After a request to stop, the record is still open and has `stopRequested`. The command can still complete:
        `wait` tells how it ends.
        """
        return await self._request("POST", route("commands", command_id, "cancel"), waits=False)

    async def delete(self, command_id: str) -> None:
        """Deletes a command with its payload and result. Raises `WrongState` unless it has ended."""
        await self._transport.call("DELETE", route("commands", command_id))

    async def _follow(self, record: CommandRecord, on_progress: OnProgress | None) -> Any:
        reported = None
        was_answered_early = False
        pauses = backoff(INITIAL_PAUSE, MAX_PAUSE)
        while True:
            if on_progress and (progress := record.get("progress")) and progress != reported:
                reported = progress
                on_progress(progress)
            if record["completedAt"] is not None:
                self._end_oldest_pause()
                return _result(record)
            if was_answered_early or self._waiting_requests >= MAX_WAITING_REQUESTS:
                await self._pause(next(pauses))

            command_id, asked_at = record["commandId"], now()
            revision = record.get("revision") if on_progress else None
            try:
                record = await self._request("GET", route("commands", command_id), waits=True, changed_after=revision)
            except RegentError as error:
                error.add_note(f"command {command_id} was created, and may still run")
                raise
            has_news = record["completedAt"] is not None or (
                revision is not None and record.get("revision", 0) > revision
            )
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
        """Lets the next caller take the place of one whose command has ended."""
        if ended := next(iter(self._paused), None):
            self._paused.pop(ended).call_soon_threadsafe(ended.set)

    async def _request(
        self, method: str, target: str, body: object = None, *, waits: bool, changed_after: int | None = None
    ) -> CommandRecord:
        """Returns a command. With `waits`, the node may first hold the request for one slice."""
        transport = self._transport
        key = new_key() if method == "POST" else None
        timeout = min(ATTEMPT_TIMEOUT, transport.timeout)
        query = f"?wait={WAIT_SECONDS}s" + ("" if changed_after is None else f"&changedAfter={changed_after}")

        async def ask(node: int) -> CommandRecord:
            record: CommandRecord = await transport.attempt(node, method, target, body, key, timeout)
            return record

        async def ask_and_wait(node: int) -> CommandRecord:
            # The node holds too many requests, or knows no `wait`. If the cause is another one, `ask` raises it again.
            with contextlib.suppress(errors.Busy, errors.InvalidRequest):
                held: CommandRecord = await transport.attempt(
                    node, method, target + query, body, key, timeout + WAIT_SECONDS
                )
                return held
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


def _body(
    action: str,
    payload: Any,
    session: str | None,
    expires_in: float | None,
    timeout: float | None,
    max_attempts: int | None,
) -> dict[str, Any]:
    fields = {
        "action": action,
        "payload": payload,
        "sessionId": session,
        "expiresIn": _duration("expires_in", expires_in),
        "timeout": _duration("timeout", timeout),
        "maxAttempts": max_attempts,
    }
    return {name: value for name, value in fields.items() if value is not None}


def _duration(argument: str, seconds: float | None) -> str | None:
    if seconds is None:
        return None
    if isinstance(seconds, str) or not 0 < seconds < math.inf:
        raise ValueError(f"{argument} must be a positive number of seconds, not {seconds!r}")
    return f"{round(seconds * 1000)}ms"


def _result(record: CommandRecord) -> Any:
    if record["status"] != "completed":
        raise ActionFailed(record)
    if record.get("trimmed"):
        raise ResultRemoved(record)
    return record["result"]
