"""Sends commands to agents, and waits for their results."""

import asyncio
from typing import Any

from ._transport import Transport, route
from .errors import ActionFailed, ResultRemoved
from .records import CommandRecord

MIN_POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 0.5


class AsyncCommands:
    """Commands with custom actions. Operators and the senders of an agent may send them."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def send(
        self,
        agent: str,
        action: str,
        payload: Any = None,
        *,
        session: str | None = None,
        expires_in: float | None = None,
    ) -> Any:
        """Sends a command, waits until it has completed, and returns its result. Raises `ActionFailed` otherwise.

        The command waits for an offline agent without a limit, or for `expires_in` seconds.
        """
        return await self.wait(await self.create(agent, action, payload, session=session, expires_in=expires_in))

    async def create(
        self,
        agent: str,
        action: str,
        payload: Any = None,
        *,
        session: str | None = None,
        expires_in: float | None = None,
    ) -> str:
        """Queues a command, and returns its id. `payload` is up to 512 KiB of JSON."""
        expiry = None if expires_in is None else f"{round(expires_in * 1000)}ms"
        body = {"action": action, "payload": payload, "sessionId": session, "expiresIn": expiry}
        record: CommandRecord = await self._transport.call("POST", route("agents", agent, "commands"), body)
        return record["commandId"]

    async def wait(self, command_id: str) -> Any:
        """Waits until a command has completed, and returns its result. Raises `ActionFailed` otherwise."""
        interval = MIN_POLL_INTERVAL
        while (record := await self.get(command_id))["completedAt"] is None:
            await asyncio.sleep(interval)
            interval = min(interval * 2, MAX_POLL_INTERVAL)
        if record["status"] != "completed":
            raise ActionFailed(record)
        if record.get("trimmed"):
            raise ResultRemoved(record)
        return record["result"]

    async def get(self, command_id: str) -> CommandRecord:
        record: CommandRecord = await self._transport.call("GET", route("commands", command_id))
        return record

    async def cancel(self, command_id: str) -> None:
        """Cancels a command. Raises `WrongState` once the agent has acknowledged it."""
        await self._transport.call("POST", route("commands", command_id, "cancel"))

    async def delete(self, command_id: str) -> None:
        """Deletes a command with its payload and result. Raises `WrongState` unless it has ended."""
        await self._transport.call("DELETE", route("commands", command_id))
