"""Spawner for JupyterHub. Requires the extra `jupyterhub`.

The Hub forwards a port of its loopback address to each server, so its proxy must run on the same machine.

Each server has a persistent home. Its name has a random part, and is stored with the Hub's record of the server. So the
home follows a user who is renamed, and neither a later user with that name nor a user of another Hub gets it.
"""

import asyncio
import contextlib
import functools
import hashlib
import re
import secrets
from typing import Any

from jupyterhub.spawner import Spawner
from traitlets import Bool, Dict, Unicode, default

from . import AsyncClient, AsyncSession, RegentError
from ._sessions import FINAL_STATES
from ._transport import backoff, is_retryable, now
from .errors import NotFound, QuotaExceeded, SessionEnded

# `$PORT` is known only inside the session.
SCRIPT = 'export JUPYTERHUB_SERVICE_URL="http://127.0.0.1:$PORT$JUPYTERHUB_SERVICE_PREFIX"; exec "$@"'
# Longest outage of the cluster that the stop of a server waits for.
DELETE_TIMEOUT = 3600


class RegentSpawner(Spawner):
    """Runs each server as a session. The Hub finds the cluster like `AsyncClient()`."""

    template = Unicode("jupyterhub", help="Template with a port and the command `[sh, -c]`.").tag(config=True)
    as_user = Bool(
        False,
        help="""Create each session for the Regent user with the name of the Hub user. Needs an operator's token.
        Otherwise all sessions and homes belong to the Hub's Regent user, and count against its limits.""",
    ).tag(config=True)
    session_fields = Dict(help="Further arguments of `sessions.create`, such as `tags`.").tag(config=True)

    # Home that the spawner has named for this server. Unlike the session, it stays in the state after a stop.
    _home: str | None = None
    _session_name: str | None = None
    _session_id: int | None = None
    _forward: tuple[contextlib.AsyncExitStack, int] | None = None

    @default("env_keep")
    def _default_env_keep(self) -> list[str]:
        return []  # the paths of the Hub mean nothing in a session

    @functools.cached_property
    def _client(self) -> AsyncClient:
        return AsyncClient()

    def get_state(self) -> dict[str, Any]:
        session = {"session": self._session_name, "session_id": self._session_id}
        home = {"home": self._home}
        return {**super().get_state(), **(session if self._session_name else {}), **(home if self._home else {})}

    def load_state(self, state: dict[str, Any]) -> None:
        super().load_state(state)
        self._session_name, self._session_id = state.get("session"), state.get("session_id")
        self._home = state.get("home")

    def clear_state(self) -> None:
        super().clear_state()
        self._session_name = self._session_id = None

    async def start(self) -> str:
        fields: dict[str, Any] = {
            "cpu": f"{round(self.cpu_limit * 1000)}m" if self.cpu_limit else None,
            "memory": str(self.mem_limit) if self.mem_limit else None,
            **self.session_fields,
            "user": self._owner(),
            "home": self._choose_home(),
        }
        args = [SCRIPT, "sh", *self.cmd, *self.get_args()]
        name = self._new_name()
        fields |= {"name": name, "args": args, "env": self.get_env()}
        self._remember(name, None)
        try:
            session = await self._client.sessions.create(self.template, wait=False, **fields)
        except QuotaExceeded as error:
            if self.as_user:
                raise
            # The cluster's own advice is to delete a home or a session, which belongs to another user of the Hub.
            self.log.error("failed to start a server within the limits of the Hub's Regent user: %s", error)
            detail = (
                "all servers of this Hub count against the limits of one Regent user, and one limit is reached; "
                "ask the Hub's admin to raise that user's quota or, for more than 100 homes, to make it an operator"
            )
            raise QuotaExceeded({**error.problem, "detail": detail}) from error
        self._remember(name, session.id)
        await session.wait(timeout=self.start_timeout)
        return await self.get_url()

    def _remember(self, name: str, session_id: int | None) -> None:
        """Stores the state now. The Hub does so only after `start`, and would lose the session if it ended before."""
        self._session_name, self._session_id = name, session_id
        self.orm_spawner.state = self.get_state()
        self.user.db.commit()

    def _owner(self) -> str | None:
        """Returns the Regent user of the session and its home, or `None` for the user of the Hub's token."""
        owner: str | None = self.user.name if self.as_user else self.session_fields.get("user")
        return owner

    def _choose_home(self) -> str | None:
        """Returns the persistent home of this server, or `None` if the configuration asks for a temporary one."""
        if self.session_fields.get("persistent_home") is False:
            return None
        # Without `as_user`, all users of the Hub would share the configured home.
        configured: str | None = self.session_fields.get("home")
        if self.as_user and configured:
            return _home_of_named_server(configured, self.name) if self.name else configured
        self._home = self._home or self._new_name()
        return self._home

    def _new_name(self) -> str:
        return f"{_readable(f'hub-{self.user.name}-{self.name}', 43)}-{secrets.token_hex(6)}"

    async def get_url(self) -> str:
        """Opens the forward. The Hub also calls this after its own restart, and then updates its proxy."""
        if self._forward is None:
            stack = contextlib.AsyncExitStack()
            # The Hub checks the server itself, and an exception would end its start.
            self._forward = stack, await stack.enter_async_context(self._session().forward(wait=None))
        return f"http://127.0.0.1:{self._forward[1]}{self.server.base_url}"

    async def poll(self) -> int | None:
        if self._session_name is None:
            return 0
        session = self._session()
        try:
            await session.refresh()
            if session.state not in FINAL_STATES:
                return None
        except NotFound:
            pass
        except RegentError as error:
            self.log.warning("failed to read session %s; assuming that it runs: %s", session.name, error)
            return None
        await self._close_forward()
        end = session.record.get("exit")
        return (end["code"] or 0) if end else 0

    async def stop(self, now: bool = False) -> None:
        await self._close_forward()
        if self._session_name is not None:
            await self._delete_session()
            # The next server of the user may need the same home, which is in use until the session has ended.
            with contextlib.suppress(NotFound, SessionEnded):
                await self._session().wait("terminated")

    async def delete_forever(self) -> None:
        """Moves the home to the trash. The Hub calls this when it deletes a user or removes a named server."""
        if self._home is None:
            return
        try:
            await self._client.homes.delete(self._home, user=self._owner())
        except NotFound:
            pass
        except RegentError:
            self.log.error("failed to delete home %s; delete it yourself", self._home)
            raise

    async def _delete_session(self) -> None:
        """Retries during an outage. The Hub forgets the session even if `stop` fails, so its home would stay in use."""
        deadline = now() + DELETE_TIMEOUT
        for delay in backoff(1, 10):
            try:
                return await self._session().delete()
            except RegentError as error:
                if not is_retryable(error) or now() >= deadline:
                    self.log.error("failed to delete session %s; delete it yourself", self._session_name)
                    raise
                self.log.warning("failed to delete session %s; retrying: %s", self._session_name, error)
            await asyncio.sleep(delay)

    def _session(self) -> AsyncSession:
        return AsyncSession(
            self._client._transport, self._client._waiter, {"name": self._session_name, "id": self._session_id}
        )

    async def _close_forward(self) -> None:
        forward, self._forward = self._forward, None
        if forward:
            await forward[0].aclose()


def _home_of_named_server(default_home: str, server: str) -> str:
    """Returns a valid name of at most 63 characters. The hash separates servers whose readable parts are equal."""
    readable = _readable(f"{default_home}-{server}", 54)
    return f"{readable}-{hashlib.sha256(f'{default_home}/{server}'.encode()).hexdigest()[:8]}"


def _readable(text: str, length: int) -> str:
    return re.sub("[^a-z0-9]+", "-", text.lower())[:length].rstrip("-")
