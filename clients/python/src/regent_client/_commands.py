"""Sends commands to agents, and waits for their results."""

from collections.abc import Callable, Sequence
from typing import Any

from ._fields import duration, without_none
from ._transport import Transport, route
from ._waiting import Waiter
from .errors import ActionFailed, ResultRemoved
from .records import CommandProgress, CommandRecord

OnProgress = Callable[[CommandProgress], object]


class AsyncCommands:
    """Commands with custom actions. Operators and the senders of an agent may send them."""

    def __init__(self, transport: Transport, waiter: Waiter) -> None:
        self._transport = transport
        self._waiter = waiter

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

    async def list(
        self, *, agent: str | None = None, status: str | None = None, rollout: str | None = None
    ) -> Sequence[CommandRecord]:
        """Returns the commands that the caller may read, oldest first."""
        return await self._transport.all_pages("commands", agent=agent, status=status, rollout=rollout)

    async def cancel(self, command_id: str) -> CommandRecord:
        """Cancels a command that waits, or asks its handler to stop. Raises `WrongState` once it has ended.

        After a request to stop, the record is still open and has `stopRequested`. The command can still complete:
        `wait` tells how it ends.
        """
        return await self._request("POST", route("commands", command_id, "cancel"), waits=False)

    async def retry(self, command_id: str) -> CommandRecord:
        """Queues a failed, cancelled or expired command again. Raises `WrongState` for any other."""
        return await self._request("POST", route("commands", command_id, "retry"), waits=False)

    async def delete(self, command_id: str) -> None:
        """Deletes a command with its payload and result. Raises `WrongState` unless it has ended."""
        await self._transport.call("DELETE", route("commands", command_id))

    async def _follow(self, record: CommandRecord, on_progress: OnProgress | None) -> Any:
        reported = None

        def report(record: CommandRecord) -> None:
            nonlocal reported
            if on_progress and (progress := record.get("progress")) and progress != reported:
                reported = progress
                on_progress(progress)

        ended = await self._waiter.follow(
            route("commands", record["commandId"]),
            record,
            has_ended=_has_ended,
            on_record=report,
            wants_changes=on_progress is not None,
            note=f"command {record['commandId']} was created, and may still run",
        )
        return _result(ended)

    async def _request(self, method: str, target: str, body: object = None, *, waits: bool) -> CommandRecord:
        record: CommandRecord = await self._waiter.request(method, target, body, waits=waits)
        return record


def _body(
    action: str,
    payload: Any,
    session: str | None,
    expires_in: float | None,
    timeout: float | None,
    max_attempts: int | None,
) -> dict[str, Any]:
    return without_none(
        action=action,
        payload=payload,
        sessionId=session,
        expiresIn=duration("expires_in", expires_in),
        timeout=duration("timeout", timeout),
        maxAttempts=max_attempts,
    )


def _has_ended(record: CommandRecord) -> bool:
    return record["completedAt"] is not None


def _result(record: CommandRecord) -> Any:
    if record["status"] != "completed":
        raise ActionFailed(record)
    if record.get("trimmed"):
        raise ResultRemoved(record)
    return record["result"]
