"""The cluster's records of agents. `_agent` runs one."""

from collections.abc import Mapping, Sequence
from typing import Any

from ._fields import duration, without_none
from ._transport import Transport, route
from .records import AgentRecord, Senders

GROUP_PREFIX = "group:"


class AsyncAgents:
    """A user reads the agents that list her as a sender. All other calls need the role operator."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def get(self, agent_id: str) -> AgentRecord:
        return await self._call("GET", route("agents", agent_id))

    async def list(
        self, *, labels: Mapping[str, str] | None = None, region: str | None = None
    ) -> Sequence[AgentRecord]:
        """Returns the agents that have all of these labels and the region, sorted by id."""
        selected = [f"{key}={value}" for key, value in labels.items()] if labels else None
        return await self._transport.all_pages("agents", label=selected, region=region)

    async def register(
        self,
        agent_id: str,
        *,
        labels: Mapping[str, str] | None = None,
        region: str | None = None,
        senders: Sequence[str] | None = None,
    ) -> AgentRecord:
        """Creates an agent, or replaces the given properties. A sender is the name of a user, or `group:NAME`."""
        body = without_none(agentId=agent_id, labels=labels and dict(labels), region=region, senders=_senders(senders))
        return await self._call("POST", route("agents", "register"), body)

    async def create_token(self, agent_id: str) -> str:
        """Returns a new token of the agent. Its older ones expire an hour after its first connection with this one."""
        token: str = (await self._create_token(route("agents", agent_id, "token")))["token"]
        return token

    async def create_join_token(
        self,
        pattern: str,
        *,
        uses: int = 1,
        labels: Mapping[str, str] | None = None,
        senders: Sequence[str] | None = None,
        expires_in: float = 3600,
    ) -> str:
        """Returns a token for `Client.enroll` and `regent agent serve`, which is valid for up to a day.

        It admits `uses` agents whose ids match `pattern`, such as `web-*`, and gives them these labels and senders.
        """
        body = without_none(
            join=f"agent:{pattern}",
            uses=uses,
            labels=labels and dict(labels),
            senders=_senders(senders),
            expiresIn=duration("expires_in", expires_in),
        )
        created = await self._create_token(route("tokens"), body)
        token: str = created.get("machineToken") or created["token"]
        return token

    async def cordon(self, agent_id: str) -> AgentRecord:
        """Gives the agent no new sessions, and holds its commands. Those that run continue."""
        return await self._call("POST", route("agents", agent_id, "cordon"))

    async def uncordon(self, agent_id: str) -> AgentRecord:
        return await self._call("POST", route("agents", agent_id, "uncordon"))

    async def drain(self, agent_id: str, *, deadline: float | None = None) -> AgentRecord:
        """Cordons the agent, moves its sessions, and ends those that remain after `deadline` seconds.

        Does not wait: `get` shows the progress in `drain`.
        """
        body = without_none(deadline="0s" if deadline == 0 else duration("deadline", deadline))
        return await self._call("POST", route("agents", agent_id, "drain"), body)

    async def delete(self, agent_id: str, *, force: bool = False) -> None:
        """Removes the agent, revokes its tokens and fails its commands. If it has sessions, that needs `force`."""
        await self._transport.call("DELETE", route("agents", agent_id, force=force))

    async def _call(self, method: str, target: str, body: object = None) -> AgentRecord:
        record: AgentRecord = await self._transport.call(method, target, body)
        return record

    async def _create_token(self, target: str, body: object = None) -> Any:
        # The answer to a repeated request would lack the secret.
        return await self._transport.call("POST", target, body, once=True)


def _senders(names: Sequence[str] | None) -> Senders | None:
    if names is None:
        return None
    if isinstance(names, str):
        raise TypeError(f"senders must be a list, such as [{names!r}]")
    return {
        "users": [name for name in names if not name.startswith(GROUP_PREFIX)],
        "groups": [name.removeprefix(GROUP_PREFIX) for name in names if name.startswith(GROUP_PREFIX)],
    }
