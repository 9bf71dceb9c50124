"""Calls the handlers of an agent, and remembers the last outcome. This state outlives connections and terms.

Invariants: one handler runs at a time. A run calls its handler again only under a new lease, and only if the handler
has given up or another replica has had the command in between.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from . import _frames
from ._guard import Guard
from ._handlers import AsyncCommand, Handler, Run, key_of
from ._transport import log

# Keeps the garbage collector from ending a handler whose agent was dropped.
_tasks: set[asyncio.Task[None]] = set()


class Runs:
    def __init__(self) -> None:
        self.handlers: dict[str, Handler] = {}
        # Run whose handler runs, or ended last.
        self.last: Run | None = None
        # Called after a report of progress, and after the end of a handler. Each term sets it.
        self.on_change: Callable[[], None] = lambda: None
        self._task: asyncio.Task[None] | None = None

    @property
    def running(self) -> Run | None:
        return self.last if self._task else None

    async def wait_until_idle(self) -> None:
        """Waits for the running handler. Never cancels it: that would leave its work at an arbitrary point."""
        if self._task:
            await asyncio.wait([self._task])

    def recall(self, frame: Mapping[str, Any]) -> Run | None:
        """Returns the ended run whose outcome answers a command, and marks that outcome as unsent."""
        run = self.last
        if run is None or run.key != key_of(frame):
            return None
        if frame["token"] != run.token:
            # A higher attempt means that another leader has had the command, and may have undone this run's work.
            if run.gave_up or frame.get("attempt") != run.attempt + 1:
                return None
            run.token = frame["token"]
            run.attempt += 1
        run.is_outcome_sent = False
        return run

    def decline(self, frame: Mapping[str, Any], guard: Guard) -> None:
        """Ends a command that was asked to stop before it started."""
        self.last = run = Run(frame, guard, self._notify)
        run.request_stop()
        run.gave_up = True
        run.outcome = _frames.stopped(run.key, "")

    def start(self, frame: Mapping[str, Any], guard: Guard) -> None:
        self.last = run = Run(frame, guard, self._notify)
        self._task = asyncio.create_task(self._call(frame, run))
        _tasks.add(self._task)
        # A callback, because a task that is cancelled before its first step runs no `finally`.
        self._task.add_done_callback(self._finish)

    async def _call(self, frame: Mapping[str, Any], run: Run) -> None:
        """Sets the outcome of a run, unless its handler gives up without a request to stop."""
        handler = self.handlers.get(frame["action"])
        if handler is None:
            actions = ", ".join(sorted(self.handlers))
            run.outcome = _frames.failed(run.key, f"the agent has no action {frame['action']}; it has: {actions}")
            return
        error = ""
        try:
            result = await handler(AsyncCommand(frame, run))
            if not run.gave_up:
                run.outcome = _frames.complete(run.key, result)
                return
        except BaseException as exception:
            if isinstance(exception, asyncio.CancelledError) and self._task and self._task.cancelling():
                raise  # the event loop shuts down, which is no fault of the command
            log.warning("command %s failed", frame["commandId"], exc_info=True)
            error = _frames.describe(exception)
        if not run.gave_up:
            run.outcome = _frames.failed(run.key, error)
        elif run.stop_requested:
            run.outcome = _frames.stopped(run.key, error)

    def _finish(self, task: asyncio.Task[None]) -> None:
        _tasks.discard(task)
        self._task = None
        if self.last and self.last.outcome is None:
            self.last.gave_up = True
        self._notify()

    def _notify(self) -> None:
        self.on_change()
