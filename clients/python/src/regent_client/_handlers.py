"""The view of a handler on its command, and the state of one run.

Invariant: once `is_valid` has returned false, it stays false, and the run counts as given up.
"""

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from ._guard import Guard, boot_ms
from ._leadership import MAX_SLEEP_MS

# Characters of a progress message that are sent. The cluster stores no more.
MAX_PROGRESS_CHARS = 500

Handler = Callable[["AsyncCommand"], Awaitable[Any]]
# A command and the number of its run.
RunKey = tuple[str, int]


def key_of(frame: Mapping[str, Any]) -> RunKey:
    return frame["commandId"], frame["run"]


class Run:
    """One run of a command in this process. The handler's thread sets only `gave_up` and the progress."""

    def __init__(self, frame: Mapping[str, Any], guard: Guard, on_progress: Callable[[], None]) -> None:
        self.key = key_of(frame)
        # Token and attempt of the last hand-out to this process.
        self.token: int = frame["token"]
        self.attempt: int = frame.get("attempt", 1)
        self.guard = guard
        self.loop = asyncio.get_running_loop()
        self.stop_requested = False
        self.gave_up = False
        # Set by a request to stop, and by the end of the term.
        self.interrupted = asyncio.Event()
        # Frame `complete` or `failed`, once the handler has ended.
        self.outcome: bytes | None = None
        self.is_outcome_sent = False
        self._on_progress = on_progress
        self._progress: dict[str, Any] = {}
        self.has_unsent_progress = False

    def request_stop(self) -> None:
        self.stop_requested = True
        self.interrupted.set()

    def set_progress(self, progress: dict[str, Any]) -> None:
        self._progress = progress
        # A handler that reports in a tight loop wakes the event loop only once for each frame.
        if not self.has_unsent_progress:
            self.has_unsent_progress = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self.loop.call_soon_threadsafe(self._on_progress)

    def take_progress(self) -> dict[str, Any]:
        # In this order, a concurrent report is sent twice at worst, and never lost.
        self.has_unsent_progress = False
        return self._progress


class AsyncCommand:
    """A command as its handler gets it.

    `id` is the same whenever the command runs again, so it can serve as an idempotency key. `token` is the fencing
    token of this leader: pass it to the target of the action, which must reject a lower one than it has seen.
    `payload` is the JSON from `sender`, or an empty dictionary. `attempt` is 1 at first, and higher if an earlier
    leader may have started the command.
    """

    def __init__(self, frame: Mapping[str, Any], run: Run) -> None:
        self.id: str = frame["commandId"]
        self.payload: Any = frame["payload"]
        self.sender: str | None = frame.get("sender")
        self.token = run.token
        self.attempt = run.attempt
        self._run = run
        self._pid = os.getpid()

    def is_valid(self) -> bool:
        """Returns false after a cancel, timeout or expiry, and once this replica no longer leads.

        A handler that gets false has given up: its command does not complete, whatever it returns. So do not ask after
        the last action. The method reads the clock, so it is correct even directly after a freeze.
        """
        run = self._run
        if run.stop_requested or self._pid != os.getpid() or not run.guard.is_valid(boot_ms()):
            run.gave_up = True
        return not run.gave_up

    async def wait_invalid(self, timeout: float | None = None) -> bool:
        """Waits until `is_valid` is false; the handler has then given up. Returns false if the timeout ends first."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.is_valid():
                    remaining = min(self._run.guard.valid_until - boot_ms(), MAX_SLEEP_MS)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(remaining / 1000):
                            await self._run.interrupted.wait()
        return not self.is_valid()

    def progress(self, message: str, percent: float | None = None) -> None:
        """Shows the sender how far the command is. Never blocks, and any thread may call it.

        The cluster keeps the last report, with up to 500 characters. `percent` is limited to the range 0 to 100.
        """
        report: dict[str, Any] = {"message": printable(str(message), MAX_PROGRESS_CHARS)}
        if percent is not None:
            report["percent"] = min(100.0, max(0.0, float(percent)))
        self._run.set_progress(report)


def printable(text: str, max_chars: int) -> str:
    """Cuts a text, and replaces lone surrogates, which the cluster cannot read."""
    return text[:max_chars].encode(errors="replace").decode()
