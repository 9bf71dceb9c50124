"""Calls the handlers of an agent, and turns their outcomes into frames.

Invariant: within one term, each run of a command calls its handler once, however often it is delivered.
"""

import asyncio
import contextlib
import json
import os
import traceback
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from ._guard import Guard, boot_ms
from ._leadership import MAX_SLEEP_MS
from ._transport import log

MAX_RESULT_BYTES = 512 << 10
MAX_RESULT_DEPTH = 100
# Characters of an error that are sent. The cluster stores no more.
MAX_ERROR_CHARS = 2_000

# The type of a frame, and its payload.
Frame = tuple[str, dict[str, Any]]
Handler = Callable[["AsyncCommand"], Awaitable[Any]]

# Keeps the garbage collector from ending the handlers of former terms.
_tasks: set[asyncio.Task[Frame]] = set()


class AsyncCommand:
    """A command as its handler gets it.

    `id` is the same whenever the command runs again, so it can serve as an idempotency key. `token` is the fencing
    token of this leader: pass it to the target of the action, which must reject a lower one than it has seen.
    `payload` is the JSON from `sender`, or an empty dictionary.
    """

    def __init__(self, frame: Mapping[str, Any], guard: Guard, term_ended: asyncio.Event) -> None:
        self.id: str = frame["commandId"]
        self.payload: Any = frame["payload"]
        self.sender: str | None = frame.get("sender")
        self.token: int = frame["token"]
        self._guard = guard
        self._term_ended = term_ended
        self._pid = os.getpid()

    def is_valid(self) -> bool:
        """Returns whether this replica still leads. Reads the clock, so it is correct even directly after a freeze.

        Once it is false, the result of the handler is discarded, and the command runs again.
        """
        return self._pid == os.getpid() and self._guard.is_valid(boot_ms())

    async def wait_invalid(self, timeout: float | None = None) -> bool:
        """Waits until this replica no longer leads. Returns false if the timeout ends first."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.is_valid():
                    remaining = min(self._guard.valid_until - boot_ms(), MAX_SLEEP_MS)
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._term_ended.wait(), remaining / 1000)
        return not self.is_valid()


class Runs:
    """Runs of one term."""

    def __init__(self, handlers: Mapping[str, Handler], guard: Guard) -> None:
        # Runs whose outcome has not been sent.
        self.unreported: set[asyncio.Task[Frame]] = set()
        self._handlers = handlers
        self._guard = guard
        self._ended = asyncio.Event()
        # Runs that may be delivered again, by command and number of the run.
        self._known: dict[tuple[str, int], asyncio.Task[Frame]] = {}

    def start(self, frame: Mapping[str, Any]) -> None:
        """Starts the handler of a command. If this run is known, only reports its outcome again."""
        key = frame["commandId"], frame["run"]
        if key not in self._known:
            # The cluster sends a command only after the previous one has ended.
            self._known = {other: task for other, task in self._known.items() if not task.done()}
            self._known[key] = task = asyncio.create_task(self._call(frame))
            _tasks.add(task)
            task.add_done_callback(_tasks.discard)
        self.unreported.add(self._known[key])

    def end(self) -> None:
        """Lets the handlers end by themselves: to cancel them would leave their work at an arbitrary point."""
        self._guard.lost()
        self._ended.set()

    async def _call(self, frame: Mapping[str, Any]) -> Frame:
        run = {"commandId": frame["commandId"], "run": frame["run"]}
        handler = self._handlers.get(frame["action"])
        if handler is None:
            error = f"the agent has no action {frame['action']}; it has: {', '.join(sorted(self._handlers))}"
            return "failed", {**run, "error": error}
        try:
            result = await handler(AsyncCommand(frame, self._guard, self._ended))
            return "complete", {**run, "result": _checked(result)}
        except _TooLargeError as reason:
            # The handler has done its work. A node that does not know `omitted` stores the note.
            return "complete", {**run, "omitted": str(reason), "result": {"omitted": str(reason)}}
        except BaseException as exception:
            log.warning("command %s failed", frame["commandId"], exc_info=True)
            error = "".join(traceback.format_exception_only(exception)).strip()
            return "failed", {**run, "error": error[:MAX_ERROR_CHARS].encode(errors="replace").decode()}


class _TooLargeError(Exception):
    """A result has too many bytes or levels."""


def _checked(result: object) -> Any:
    """Returns a copy of a result that the cluster can read and store, or raises the reason why it cannot."""
    encoded = json.dumps(result, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
    if len(encoded) > MAX_RESULT_BYTES:
        raise _TooLargeError(f"the result has {len(encoded)} bytes of JSON; the maximum is {MAX_RESULT_BYTES}")
    copy = json.loads(encoded)
    _check_values(copy, MAX_RESULT_DEPTH)
    return copy


def _check_values(value: object, levels: int) -> None:
    if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
        raise ValueError("the result has an integer of more than 64 bits; return it as a string")
    if isinstance(value, dict | list):
        if levels == 0:
            raise _TooLargeError(f"the result has more than {MAX_RESULT_DEPTH} levels of nesting")
        for element in value.values() if isinstance(value, dict) else value:
            _check_values(element, levels - 1)
