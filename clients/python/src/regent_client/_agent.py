"""Agents that execute custom actions. docs/reference/agent-protocol.md describes the frames.

In each term, a replica campaigns for the agent's lease, leads, and stops when the lease is lost. A term outlives its
connections. It has a replica name of its own, so it never meets a lease or a connection of an earlier one. `term.rs` of
the Rust client makes the same steps.

Invariant: a handler starts, and its outcome is sent, only while the guard is valid. A guard that has lapsed ends the
term, because a handler may have seen that, and given up.
"""

import asyncio
import inspect
import json
import math
import os
import secrets
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, TypeVar

import aiohttp

from . import errors
from ._guard import MAX_TTL_MS, Guard, boot_ms
from ._handlers import Handler, Runs
from ._transport import ATTEMPT_TIMEOUT, Transport, WebSocket, backoff, close_websocket, log, route, to_json
from .errors import ApiError, RegentError, Unreachable

PROTOCOL = 3
MIN_TTL_MS = 1_000
# The cluster refuses a replica whose runtime id differs from that of running sessions, or of other replicas.
RUNTIME_ID = "custom"
# Equals the node's deadline for a write.
WELCOME_TIMEOUT_MS = 10_000
# A replica leaves a node that does not answer a ping within this part of the TTL. More than half of it then remains.
PING_TIMEOUT_PART = 4
CLOSE_TIMEOUT = 0.1
# Neither another node nor a later attempt accepts what was refused with one of these codes.
PERMANENT_CODES = ("unauthenticated", "forbidden", "invalid_request")

H = TypeVar("H", bound=Handler)


class AsyncAgent:
    """An agent with one handler for each action. Each process that runs it is a replica; one of them gets commands.

    A command can run more than once: if the leader fails before the cluster has stored the result, the next leader runs
    it again, with the same id and a higher fencing token.
    """

    def __init__(self, transport: Transport, agent_id: str, ttl: float) -> None:
        if not MIN_TTL_MS <= ttl * 1000 <= MAX_TTL_MS:
            raise ValueError(f"ttl must be 1 to 3600 seconds, not {ttl}")
        self._transport = transport
        self._id = agent_id
        self._ttl_ms = round(ttl * 1000)
        self._handlers: dict[str, Handler] = {}

    def on(self, action: str) -> Callable[[H], H]:
        """Decorates the handler of an action. It may take five minutes, but must not block the event loop.

        It returns the result: up to 512 KiB of JSON. An exception, or a result that is no JSON, fails the command.
        """

        def register(handler: H) -> H:
            _require_coroutine_function(handler)
            self._handlers[action] = handler
            return handler

        return register

    async def run(self) -> NoReturn:
        """Registers the agent if necessary, and executes commands whenever this replica leads.

        Reconnects while no node answers. Raises only what retries cannot solve, such as `Unauthenticated`.
        """
        while True:
            await _Term(self._transport, self._id, self._ttl_ms, self._handlers).run()


def _require_coroutine_function(handler: Handler) -> None:
    if not inspect.iscoroutinefunction(handler):
        raise TypeError("a handler without `async def` needs an agent of Client")


class _TermEnded(Exception):
    """The lease is lost, or may be."""


class _Term:
    def __init__(self, transport: Transport, agent_id: str, ttl_ms: int, handlers: Mapping[str, Handler]) -> None:
        self.transport = transport
        self.agent_id = agent_id
        self.lease = f"agent/{agent_id}"
        self.replica = f"{os.getpid()}-{secrets.token_hex(4)}"
        # Token of the lease, from its grant on.
        self.token: int | None = None
        # Secret of the last connection, with which the next one replaces it.
        self.key: str | None = None
        self.guard = Guard(ttl_ms)
        self.runs = Runs(handlers, self.guard)
        self.delays = backoff()

    async def run(self) -> None:
        """Connects to one node after the other until the lease is lost."""
        try:
            while True:
                node = self.transport.preferred
                try:
                    await self._serve(node)
                except (Unreachable, ApiError) as error:
                    if isinstance(error, ApiError) and error.code in PERMANENT_CODES:
                        raise
                    log.warning("no connection to %s; trying the next node: %s", self.transport.urls[node], error)
                finally:
                    self.transport.preferred = (node + 1) % len(self.transport.urls)
                await asyncio.sleep(next(self.delays))
        except _TermEnded as reason:
            log.warning("agent %s lost its lease; standing by: %s", self.agent_id, reason)
        finally:
            self.runs.end()

    def check_guard(self) -> None:
        if self.guard.valid_until and not self.guard.is_valid(boot_ms()):
            raise _TermEnded("no renewal was confirmed in time")

    async def _serve(self, node: int) -> NoReturn:
        self.check_guard()
        target = route("agents", "connect", agent_id=self.agent_id, replica=self.replica, protocol=PROTOCOL)
        # A frozen node must leave a leader time for the next one.
        timeout = ATTEMPT_TIMEOUT if self.token is None else self.guard.ttl_ms / PING_TIMEOUT_PART / 1000
        try:
            websocket = await self.transport.open_websocket(node, target, timeout, None, autoping=False)
        except errors.NotFound:
            await self.transport.call("POST", route("agents", "register"), {"agentId": self.agent_id})
            websocket = await self.transport.open_websocket(node, target, timeout, None, autoping=False)
        try:
            await _Connection(self, websocket).run()
        except _TermEnded:
            self.runs.end()  # before the wait for the close
            raise
        finally:
            await close_websocket(websocket, CLOSE_TIMEOUT)


class _Connection:
    def __init__(self, term: _Term, websocket: WebSocket) -> None:
        self._term = term
        self._websocket = websocket
        self._patience_ms = term.guard.ttl_ms // PING_TIMEOUT_PART
        # While a `hello` is unanswered, the node reads nothing else.
        self._awaits_welcome = False
        # Time by which the node must send something.
        self._answer_deadline = math.inf
        self._heartbeat_interval = term.guard.interval
        self._next_heartbeat = 0
        # Command that waits for the first renewal of the lease.
        self._waiting: dict[str, Any] | None = None

    async def run(self) -> NoReturn:
        await self._send_hello()
        receiving = asyncio.create_task(self._websocket.receive())
        try:
            while True:
                runs = set() if self._awaits_welcome else self._term.runs.unreported
                due = (
                    self._answer_deadline if self._awaits_welcome else min(self._answer_deadline, self._next_heartbeat)
                )
                awaited: list[asyncio.Task[Any]] = [receiving, *runs]
                await asyncio.wait(awaited, timeout=(due - boot_ms()) / 1000, return_when=asyncio.FIRST_COMPLETED)
                for ended in [run for run in runs if run.done()]:
                    self._term.check_guard()
                    runs.remove(ended)
                    await self._send(*ended.result())
                if receiving.done():
                    await self._receive(receiving.result())
                    receiving = asyncio.create_task(self._websocket.receive())
                await self._send_heartbeat_if_due()
        finally:
            receiving.cancel()

    async def _receive(self, message: aiohttp.WSMessage) -> None:
        self._term.check_guard()
        if not self._awaits_welcome:
            self._answer_deadline = math.inf
        match message.type:
            case aiohttp.WSMsgType.TEXT:
                frame = json.loads(message.data)
                await self._handle(frame["type"], frame.get("payload"))
                await self._start_waiting_command()
            case aiohttp.WSMsgType.PING:
                await self._write(aiohttp.WSMsgType.PONG, message.data)
            case aiohttp.WSMsgType.PONG | aiohttp.WSMsgType.BINARY:
                pass
            # Later, the cause may be this term's own former connection.
            case aiohttp.WSMsgType.CLOSE if message.data == aiohttp.WSCloseCode.POLICY_VIOLATION and not self._term.key:
                raise RegentError(f"the cluster refuses agent {self._term.agent_id}: {message.extra}")
            case _:
                raise Unreachable(message.extra or "the connection was closed")

    async def _handle(self, kind: str, payload: Any) -> None:
        term = self._term
        match kind:
            case "welcome":
                await self._welcomed(payload)
            case "lease_granted" if term.token is None:
                term.token = payload["token"]
                # First, because the cluster withdraws a grant that is not renewed soon.
                await self._send_keepalive()
                await self._send_hello()
            case "lease_renewed" if payload["token"] == term.token:
                term.guard.record_ack(payload["seq"], payload["ttlMs"])
                term.delays = backoff()
            case "lease_observed":
                term.delays = backoff()
            case "lease_lost":
                raise _TermEnded(payload["reason"])
            case "lease_refused":
                raise ApiError(payload)
            case "command" if payload["token"] == term.token:
                self._waiting = payload

    async def _start_waiting_command(self) -> None:
        if self._waiting and self._term.guard.is_valid(boot_ms()):
            command, self._waiting = self._waiting, None
            await self._send("ack", {"commandId": command["commandId"], "run": command["run"]})
            self._term.check_guard()
            self._term.runs.start(command)

    async def _welcomed(self, welcome: dict[str, Any]) -> None:
        term = self._term
        term.key = welcome["key"]
        self._awaits_welcome, self._answer_deadline, self._next_heartbeat = False, math.inf, 0
        self._heartbeat_interval = min(self._heartbeat_interval, welcome["heartbeatMs"])
        if term.token is None:
            await self._send("lease_campaign", {"name": term.lease, "ttlMs": term.guard.ttl_ms})
        elif welcome.get("token") != term.token:
            raise _TermEnded("it has expired or was revoked")
        else:
            log.info("replica %s leads agent %s with token %s", term.replica, term.agent_id, term.token)

    async def _send_hello(self) -> None:
        term = self._term
        self._awaits_welcome, self._answer_deadline = True, boot_ms() + WELCOME_TIMEOUT_MS
        hello = {
            "protocol": PROTOCOL,
            "runtimeId": RUNTIME_ID,
            "sessions": [],
            "leases": [] if term.token is None else [{"name": term.lease, "token": term.token}],
            "key": term.key,
            # Clears the capabilities of an earlier agent with this id, so that this one gets no sessions.
            "registration": {"agentId": term.agent_id, "platform": RUNTIME_ID},
        }
        await self._send("hello", hello)

    async def _send_heartbeat_if_due(self) -> None:
        self._term.check_guard()
        time = boot_ms()
        if time >= self._answer_deadline:
            raise Unreachable("the node does not answer")
        if self._awaits_welcome or time < self._next_heartbeat:
            return
        self._next_heartbeat = time + self._heartbeat_interval
        self._answer_deadline = min(self._answer_deadline, time + self._patience_ms)
        await self._send_keepalive()
        await self._send("heartbeat", {})
        await self._write(aiohttp.WSMsgType.PING, b"")

    async def _send_keepalive(self) -> None:
        term = self._term
        if term.token is not None:
            seq = term.guard.record_sent(boot_ms())
            await self._send("lease_keepalive", {"name": term.lease, "token": term.token, "seq": seq})

    async def _send(self, kind: str, payload: dict[str, Any]) -> None:
        await self._write(aiohttp.WSMsgType.TEXT, to_json({"type": kind, "payload": payload}).encode())

    async def _write(self, kind: aiohttp.WSMsgType, data: bytes) -> None:
        try:
            async with asyncio.timeout(self._patience_ms / 1000):
                await self._websocket.send_frame(data, kind)
        except (aiohttp.ClientError, OSError) as error:
            raise Unreachable(f"the node does not read: {error!r}") from error
