"""One term of a replica: it campaigns for the agent's lease, leads, and ends when the lease is lost or released.

A term outlives its connections. It has a replica name of its own, so it never meets a lease or a connection of an
earlier one.

Invariant: a guard that has lapsed ends the term, because a handler may have seen that, and given up.
"""

import asyncio
import os
import secrets
from collections.abc import Callable
from typing import NoReturn

from . import errors
from ._agent_connection import PING_TIMEOUT_PART, PROTOCOL, AgentConnection
from ._description import Description
from ._guard import Guard, boot_ms
from ._handlers import Run
from ._members import Members
from ._rejoin import Rejoin
from ._runs import Runs
from ._transport import ATTEMPT_TIMEOUT, Transport, backoff, close_websocket, log, route
from .errors import ApiError, Unreachable

CLOSE_TIMEOUT = 0.1
# Neither another node nor a later attempt accepts what was refused with one of these codes.
PERMANENT_CODES = ("unauthenticated", "forbidden", "invalid_request")


class Term:
    def __init__(
        self,
        members: Members,
        rejoin: Rejoin,
        agent_id: str,
        ttl_ms: int,
        runs: Runs,
        description: Description,
        is_stopping: Callable[[], bool],
    ) -> None:
        self.members = members
        self.rejoin = rejoin
        self.agent_id = agent_id
        self.runs = runs
        self.description = description
        self.is_stopping = is_stopping
        self.loop = asyncio.get_running_loop()
        self.lease = f"agent/{agent_id}"
        self.replica = f"{os.getpid()}-{secrets.token_hex(4)}"
        # Token of the lease, from its grant on.
        self.token: int | None = None
        self.granted_at = 0
        # Secret of the last connection, with which the next one replaces it.
        self.key: str | None = None
        self.guard = Guard(ttl_ms)
        # Delays from the first renewal of the lease on. They stay short, because only a connection can renew it.
        self.delays = backoff()
        self.is_release_sent = False
        self._connection: AgentConnection | None = None
        self._ended: asyncio.Future[None] = self.loop.create_future()

    async def run(self, delay: float) -> None:
        """Connects after a delay, and returns when the term has ended. Its last handler may still run."""
        self.runs.on_change = self.advance
        connecting = asyncio.create_task(self._connect_to_each_node(delay))
        try:
            await asyncio.wait([connecting, self._ended], return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._end()
            connecting.cancel()
            await asyncio.wait([connecting])
        if not connecting.cancelled():
            connecting.result()

    @property
    def last_run(self) -> Run | None:
        """The run that was last handed out under the lease of this term."""
        run = self.runs.last
        return run if run and run.token == self.token else None

    def begin_stop(self) -> None:
        if self.token is None:
            self._end()
        elif not self.is_over() and (run := self.runs.running):
            log.warning("agent %s stops after the handler of command %s has returned", self.agent_id, run.key[0])
        self.advance()

    def is_over(self) -> bool:
        """Ends the term if its guard has lapsed, and returns whether the term has ended."""
        if self.guard.valid_until:
            if not self.guard.is_valid(boot_ms()):
                self.lose("no renewal was confirmed in time")
        elif self.token is not None and self.is_stopping() and boot_ms() > self.granted_at + self.guard.ttl_ms:
            # Without a first renewal, the guard never lapses, and sets the stop no limit.
            self.lose("it was never renewed")
        return self._ended.done()

    def lose(self, reason: str) -> None:
        if self._ended.done():
            return
        if self.is_release_sent:
            log.info("agent %s has released its lease: %s", self.agent_id, reason)
        else:
            log.warning("agent %s lost its lease: %s", self.agent_id, reason)
        self._end()

    def _end(self) -> None:
        if self._ended.done():
            return
        self._ended.set_result(None)
        self.guard.lost()
        if run := self.runs.running:
            run.interrupted.set()

    def advance(self) -> None:
        run = self.last_run
        if run and run.outcome is None and not self.runs.running:
            # Only the end of the lease makes the cluster hand the command out again.
            self.lose(f"the handler of command {run.key[0]} has given up")
        elif self._connection:
            self._connection.advance()

    async def _connect_to_each_node(self, delay: float) -> None:
        await asyncio.sleep(delay)
        while not self.is_over():
            transport = self.members.transport
            node = transport.preferred
            try:
                await self._serve(transport, node)
            except (Unreachable, ApiError) as error:
                if isinstance(error, ApiError) and error.code in PERMANENT_CODES:
                    raise
                if not self._ended.done():
                    log.warning("no connection to %s; trying the next node: %s", transport.urls[node], error)
            finally:
                self.members.transport.prefer_after(transport.urls[node])
            await asyncio.sleep(next(self.delays) if self.guard.valid_until else self.rejoin.next_delay())

    async def _serve(self, transport: Transport, node: int) -> NoReturn:
        target = route("agents", "connect", agent_id=self.agent_id, replica=self.replica, protocol=PROTOCOL)
        # A frozen node must leave a leader time for the next one.
        timeout = ATTEMPT_TIMEOUT if self.token is None else self.guard.ttl_ms / PING_TIMEOUT_PART / 1000
        try:
            websocket = await transport.open_websocket(node, target, timeout, None, autoping=False)
        except errors.NotFound:
            await transport.call("POST", route("agents", "register"), {"agentId": self.agent_id})
            websocket = await transport.open_websocket(node, target, timeout, None, autoping=False)
        self._connection = AgentConnection(self, websocket)
        try:
            await self._connection.run()
        finally:
            self._connection = None
            await close_websocket(websocket, CLOSE_TIMEOUT)
