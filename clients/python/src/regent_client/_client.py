"""The asyncio client. `Client` runs the same code for programs without asyncio."""

import os
import socket
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Self
from urllib.parse import quote

from . import _config, _enrolment, _events, _leadership
from ._agent import AsyncAgent
from ._agents import AsyncAgents
from ._commands import AsyncCommands
from ._config import StrPath
from ._events import Event
from ._homes import AsyncHomes
from ._leadership import AsyncLeadership
from ._rollouts import AsyncRollouts
from ._secrets import AsyncSecrets
from ._sessions import AsyncSessions
from ._transport import Transport, route
from ._upkeep import Upkeep
from ._waiting import Waiter


class AsyncClient:
    """Client of one cluster. Pass the URLs of all nodes, so that it continues when one fails.

    Missing arguments come from `REGENT_URL`, `REGENT_TOKEN`, `REGENT_CA_FILE` and so on, and then from the stored
    login of `regent login`. A call starts no further attempt after `timeout` seconds.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        context: str | None = None,
        ca_file: StrPath | None = None,
        cert_file: StrPath | None = None,
        key_file: StrPath | None = None,
        timeout: float = 20,
    ) -> None:
        config = _config.resolve(urls, token, context, ca=ca_file, cert=cert_file, key=key_file)
        self._transport = Transport(config, timeout)
        self._upkeep = Upkeep()
        self._waiter = waiter = Waiter(self._transport)
        self.sessions = AsyncSessions(self._transport, waiter)
        self.homes = AsyncHomes(self._transport, waiter)
        self.secrets = AsyncSecrets(self._transport)
        self.agents = AsyncAgents(self._transport)
        self.commands = AsyncCommands(self._transport, waiter)
        self.rollouts = AsyncRollouts(self._transport, waiter)

    @classmethod
    async def enroll(
        cls,
        agent_id: str,
        join_token: str | None = None,
        *,
        data: StrPath,
        urls: str | Sequence[str] | None = None,
        ca_file: StrPath | None = None,
        cert_file: StrPath | None = None,
        key_file: StrPath | None = None,
        timeout: float = 20,
    ) -> Self:
        """Returns a client with the token of an agent, which the folder `data` keeps.

        The first call exchanges the join token for it. Later calls ignore the join token, and make no request. A token
        that begins with `regent-join-` names the nodes and their CA, so it needs neither `urls` nor `ca_file`.
        """
        files = {"ca": ca_file, "cert": cert_file, "key": key_file}
        login = await _enrolment.enroll(agent_id, join_token, data, urls, files, timeout)
        client = cls(
            login.urls, login.token, ca_file=login.ca_file, cert_file=cert_file, key_file=key_file, timeout=timeout
        )
        client._upkeep = login.upkeep
        return client

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections. Sessions continue to run."""
        await self._transport.close()

    def lead(
        self, name: str, *, ttl: float = 5, holder: str | None = None, timeout: float | None = None
    ) -> AbstractAsyncContextManager[AsyncLeadership]:
        """Waits for the lease `name`, renews it during the `with` block, and releases it afterwards.

        Raises `LeaseHeld` if another candidate still leads after `timeout` seconds; 0 tries once. The block is not
        interrupted when the lease is lost: check `is_valid` before each action.
        """
        return _leadership.lead(self._transport, name, holder or f"{socket.gethostname()}/{os.getpid()}", ttl, timeout)

    def agent(
        self, agent_id: str, *, ttl: float = 5, labels: Mapping[str, str] | None = None, metadata: Any = None
    ) -> AsyncAgent:
        """Returns an agent without handlers. The client needs the agent's token.

        After a failure of the leading replica, commands wait for `ttl` seconds: 1 to 3600. `labels` and `metadata`
        are those of the agent's `describe`.
        """
        agent = AsyncAgent(self._transport, self._upkeep, agent_id, ttl)
        agent.describe(labels=labels, metadata=metadata)
        return agent

    def events(self, *kinds: str, after: str | None = None) -> AbstractAsyncContextManager[AsyncIterator[Event]]:
        """Subscribes to events, such as `session` or `session.failed`: new ones, or those after an id or `oldest`."""
        return _events.subscribe(self._transport, route("events", kinds=",".join(kinds) or None), after)

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Calls any other part of the API, such as `request("GET", "/templates")`, with retries.

        A `DELETE` that may have been applied is not repeated, because it could hit the next holder of a lease.
        """
        method, target = method.upper(), quote(f"/api/v1/{path.lstrip('/')}", safe="/?&=%+")
        return await self._transport.call(method, target, body, once=method == "DELETE")
