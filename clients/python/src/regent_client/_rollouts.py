"""Rollouts: one command for each agent that has some labels. The cluster runs them, so they outlive this process."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ._fields import duration, without_none
from ._transport import Transport, log, route
from ._waiting import Waiter
from .errors import RolloutFailed
from .records import RolloutAgent, RolloutCounts, RolloutRecord

OnProgress = Callable[[RolloutCounts], object]

# Seconds between two reports of progress. A large rollout changes thousands of times in a second.
CHANGE_INTERVAL = 0.1


class AsyncRollouts:
    """A rollout of a user reaches only the agents that list her as a sender."""

    def __init__(self, transport: Transport, waiter: Waiter) -> None:
        self._transport = transport
        self._waiter = waiter

    async def start(
        self,
        action: str,
        payload: Any = None,
        *,
        labels: Mapping[str, str] | None = None,
        region: str | None = None,
        name: str | None = None,
        max_parallel: int | None = None,
        max_failures: int | None = None,
        expires_in: float | None = None,
        timeout: float | None = None,
        max_attempts: int | None = None,
        wait: bool = False,
        on_progress: OnProgress | None = None,
    ) -> RolloutRecord:
        """Starts a rollout to the agents that have all `labels` and the `region`. Each of them gets the payload.

        If a rollout has this name and the same content, it is returned instead. Other content raises `Conflict`.
        The rollout halts beyond `max_failures`; with `max_parallel`, the default is the first failure. Agents that are
        offline get their turn within `expires_in` seconds, by default a day. `timeout` and `max_attempts` apply to each
        command. With `wait` or `on_progress`, the call continues like `wait`.
        """
        body = without_none(
            name=name,
            labels=labels and dict(labels),
            region=region,
            action=action,
            payload=payload,
            maxParallel=max_parallel,
            maxFailures=max_failures,
            expiresIn=duration("expires_in", expires_in),
            timeout=duration("timeout", timeout),
            maxAttempts=max_attempts,
        )
        # A waiting POST would hide the progress.
        record = await self._request("POST", route("rollouts"), body, waits=wait and on_progress is None)
        return await self._follow(record, on_progress) if wait or on_progress else record

    async def wait(self, name: str, *, on_progress: OnProgress | None = None) -> RolloutRecord:
        """Waits until a rollout has ended or halted, and no command of it runs. Raises `RolloutFailed` unless it is
        `completed`.

        `on_progress` gets the counts when they change, up to ten times a second. It runs on the client's event loop, so
        it must not block, or call a blocking `Client`.
        """
        record = await self._request("GET", route("rollouts", name), waits=on_progress is None)
        return await self._follow(record, on_progress)

    async def get(self, name: str) -> RolloutRecord:
        return await self._request("GET", route("rollouts", name))

    async def list(self, *, status: str | None = None) -> Sequence[RolloutRecord]:
        """Returns the rollouts that the caller may read, without their payloads."""
        return await self._transport.all_pages("rollouts", status=status)

    async def agents(self, name: str, *, status: str | None = None) -> Sequence[RolloutAgent]:
        """Returns the status of each agent, with its result, its error, or the reason why it waits. Sorted by id."""
        return await self._transport.all_pages("rollouts", name, "agents", status=status)

    async def cancel(self, name: str) -> RolloutRecord:
        """Gives no further agent its turn, and asks running handlers to stop. `wait` ends when those have."""
        return await self._request("POST", route("rollouts", name, "cancel"))

    async def retry(self, name: str, *, wait: bool = False, on_progress: OnProgress | None = None) -> RolloutRecord:
        """Runs the failed commands again, and continues. With `wait` or `on_progress`, it continues like `wait`."""
        record = await self._request("POST", route("rollouts", name, "retry"))
        return await self._follow(record, on_progress) if wait or on_progress else record

    async def delete(self, name: str) -> None:
        """Deletes a rollout with its commands. Raises `WrongState` unless it has ended."""
        await self._transport.call("DELETE", route("rollouts", name))

    async def _follow(self, record: RolloutRecord, on_progress: OnProgress | None) -> RolloutRecord:
        name, reported = record["name"], None

        def report(record: RolloutRecord) -> None:
            nonlocal reported
            if record["counts"] == reported:
                return
            reported = record["counts"]
            if on_progress:
                on_progress(reported)
            if _waits_only_for_unavailable_agents(record):
                message = "rollout %s waits until %s for %d agents that are offline or cordoned"
                log.warning(message, name, record["expiresAt"], reported["unavailable"])

        settled = await self._waiter.follow(
            route("rollouts", name),
            record,
            has_ended=_has_settled,
            on_record=report,
            wants_changes=on_progress is not None,
            note=f"rollout {name} was started, and may still run",
            change_interval=CHANGE_INTERVAL,
        )
        if settled["status"] != "completed":
            raise RolloutFailed(settled)
        return settled

    async def _request(self, method: str, target: str, body: object = None, *, waits: bool = False) -> RolloutRecord:
        record: RolloutRecord = await self._waiter.request(method, target, body, waits=waits)
        return record


def _has_settled(record: RolloutRecord) -> bool:
    return record["status"] != "running" and record["counts"]["running"] == 0


def _waits_only_for_unavailable_agents(record: RolloutRecord) -> bool:
    counts = record["counts"]
    return record["status"] == "running" and counts["running"] == 0 and 0 < counts["waiting"] == counts["unavailable"]
