"""Speaks the agent protocol on one connection of a term.

Three tasks last as long as the connection: one reads, one writes, and one keeps the time. Each decision is synchronous
and only queues frames, so a command costs no timer, and no task but that of its handler.

Invariants: a handler starts, and its outcome is sent, only while the guard is valid. The release of the lease follows
the term's last outcome on the same connection, and no handler starts after it.
"""

import asyncio
import collections
import contextlib
import json
import math
from typing import TYPE_CHECKING, Any, NoReturn

import aiohttp
from aiohttp import WSMsgType

from . import _frames
from ._guard import boot_ms
from ._handlers import Run, RunKey, key_of
from ._transport import WebSocket, backoff, log
from .errors import ApiError, RegentError, Unreachable

if TYPE_CHECKING:
    from ._term import Term

PROTOCOL = 3
# The cluster refuses a replica whose runtime id differs from that of running sessions, or of other replicas.
RUNTIME_ID = "custom"
# Equals the node's deadline for a write.
WELCOME_TIMEOUT_MS = 10_000
# A replica leaves a node that does not answer a ping within this part of the TTL. More than half of it then remains.
PING_TIMEOUT_PART = 4
PROGRESS_INTERVAL_MS = 100
# Commands that wait for the running handler: one for each queue. The node repeats those that the agent drops.
MAX_WAITING = 256
# Unwritten frames at which a node counts as not reading. Each waiting command can add two.
MAX_UNWRITTEN = 4 * MAX_WAITING


class AgentConnection:
    def __init__(self, term: "Term", websocket: WebSocket) -> None:
        self._term = term
        self._websocket = websocket
        self._unwritten: collections.deque[tuple[bytes, WSMsgType]] = collections.deque()
        self._has_unwritten = asyncio.Event()
        self._cluster_id = ""
        self._opened_at = boot_ms()

        self._patience_ms = term.guard.ttl_ms // PING_TIMEOUT_PART
        # While a `hello` is unanswered, the node reads nothing else.
        self._awaits_welcome = False
        # Time by which the node must send something.
        self._answer_deadline = math.inf
        self._heartbeat_interval = term.guard.interval
        self._next_heartbeat = 0
        self._next_progress = 0
        # Wakes `_keep_time` when one of these times has moved closer.
        self._rescheduled = asyncio.Event()

        # Commands that wait for the first renewal of the lease, or for the running handler. Oldest first.
        self._waiting: dict[RunKey, dict[str, Any]] = {}
        # Last run whose outcome was sent on this connection.
        self._reported: Run | None = None
        # Last frame `describe` that was sent on this connection.
        self._described: bytes | None = None
        self._is_release_sent = False

    async def run(self) -> NoReturn:
        self._send_hello()
        tasks = [asyncio.create_task(job()) for job in (self._read, self._write, self._keep_time)]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            causes = [task.exception() for task in tasks if task.done() and not task.cancelled()]
            for task in tasks:
                task.cancel()
        raise next(filter(None, causes), Unreachable("the connection was closed"))

    async def _read(self) -> None:
        while True:
            message = await self._websocket.receive()
            if self._term.is_over():
                return
            if not self._awaits_welcome:
                self._answer_deadline = math.inf
                self._term.rejoin.answered_for(boot_ms() - self._opened_at)
            match message.type:
                case WSMsgType.TEXT:
                    frame = json.loads(message.data)
                    self._handle(frame["type"], frame.get("payload"))
                    self.advance()
                case WSMsgType.PING:
                    self._send(message.data, WSMsgType.PONG)
                case WSMsgType.PONG | WSMsgType.BINARY:
                    pass
                # Later, the cause may be this term's own former connection.
                case WSMsgType.CLOSE if message.data == aiohttp.WSCloseCode.POLICY_VIOLATION and not self._term.key:
                    raise RegentError(f"the cluster refuses agent {self._term.agent_id}: {message.extra}")
                case _:
                    raise Unreachable(message.extra or "the connection was closed")

    def _handle(self, kind: str, payload: Any) -> None:
        term = self._term
        match kind:
            case "command" if payload["token"] == term.token:
                self._receive_command(payload)
            case "command_stop":
                self._request_stop(key_of(payload), payload.get("reason", ""))
            case "welcome":
                self._welcomed(payload)
            case "lease_granted" if term.token is None:
                term.token = payload["token"]
                term.granted_at = boot_ms()
                # First, because the cluster withdraws a grant that is not renewed soon.
                self._send_keepalive()
                self._send_hello()
            case "lease_renewed" if payload["token"] == term.token:
                term.guard.record_ack(payload["seq"], payload["ttlMs"])
                term.delays = backoff()
            case "lease_lost":
                term.lose(payload["reason"])
            case "lease_refused":
                raise ApiError(payload)
            case "members":
                term.members.announce(self._cluster_id, payload["urls"])
            case "error":
                log.warning("the node has refused a frame of agent %s: %s", term.agent_id, payload.get("detail"))

    def _welcomed(self, welcome: dict[str, Any]) -> None:
        term = self._term
        term.key = welcome["key"]
        self._cluster_id = welcome["clusterId"]
        self._awaits_welcome = False
        self._answer_deadline = math.inf
        self._heartbeat_interval = min(self._heartbeat_interval, welcome["heartbeatMs"])
        self._next_heartbeat = 0
        self._rescheduled.set()
        if term.token is None:
            self._send(_frames.encode("lease_campaign", {"name": term.lease, "ttlMs": term.guard.ttl_ms}))
        elif welcome.get("token") != term.token:
            term.lose("it has expired or was revoked")
        else:
            log.info("replica %s leads agent %s with token %s", term.replica, term.agent_id, term.token)

    def _receive_command(self, command: dict[str, Any]) -> None:
        key, running = key_of(command), self._term.runs.running
        if running and running.key == key:
            self._send(_frames.about(key, "ack"))
        elif len(self._waiting) < MAX_WAITING:
            self._waiting.setdefault(key, command)
        if command.get("stop") is not None:
            self._request_stop(key, command["stop"])

    def _request_stop(self, key: RunKey, reason: str) -> None:
        running = self._term.runs.running
        if running and running.key == key:
            log.info("command %s is asked to stop: %s", key[0], reason)
            running.request_stop()
        elif key in self._waiting:
            self._waiting[key]["stop"] = reason

    def advance(self) -> None:
        """Sends the reports that are due, and then starts the next command or releases the lease."""
        term = self._term
        if term.is_over() or self._awaits_welcome or term.token is None or self._is_release_sent:
            return
        self._describe()
        self._report()
        while not term.runs.running:
            if term.is_stopping():
                self._release()
                return
            if not self._waiting or not term.guard.is_valid(boot_ms()):
                return
            self._take(self._waiting.pop(next(iter(self._waiting))))
            self._report()

    def _take(self, command: dict[str, Any]) -> None:
        runs, guard = self._term.runs, self._term.guard
        if runs.recall(command):
            self._send(_frames.about(key_of(command), "ack"))
        elif command.get("stop") is not None:
            runs.decline(command, guard)
        else:
            self._send(_frames.about(key_of(command), "ack"))
            runs.start(command, guard)

    def _describe(self) -> None:
        frame = self._term.description.frame
        # The node accepts a description only from the leading connection.
        if frame and frame is not self._described and self._term.guard.is_valid(boot_ms()):
            self._described = frame
            self._send(frame)

    def _report(self) -> None:
        run = self._term.last_run
        if run is None or run.is_outcome_sent:
            return
        outcome = None if self._term.runs.running else run.outcome
        if run.has_unsent_progress:
            if outcome or boot_ms() >= self._next_progress:
                self._next_progress = boot_ms() + PROGRESS_INTERVAL_MS
                self._send(_frames.about(run.key, "progress", **run.take_progress()))
            else:
                self._rescheduled.set()
        if outcome:
            self._send(outcome)
            run.is_outcome_sent = True
            self._reported = run

    def _release(self) -> None:
        term, run = self._term, self._term.last_run
        # An earlier connection may have lost the outcome. The cluster would then take the command as never started.
        if run and run.outcome and run is not self._reported:
            self._send(run.outcome)
        self._send(_frames.encode("lease_release", {"name": term.lease, "token": term.token, "reported": True}))
        self._is_release_sent = True
        term.is_release_sent = True

    async def _keep_time(self) -> None:
        """Sends heartbeats and delayed progress, and notices a silent node and a lapsed guard."""
        while not self._term.is_over():
            if boot_ms() >= self._answer_deadline:
                raise Unreachable("the node does not answer")
            if len(self._unwritten) > MAX_UNWRITTEN:
                raise Unreachable("the node does not read")
            if not self._awaits_welcome and boot_ms() >= self._next_heartbeat:
                self._send_heartbeat()
            self.advance()
            self._rescheduled.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout((self._next_due() - boot_ms()) / 1000):
                    await self._rescheduled.wait()

    def _next_due(self) -> float:
        due = min(self._answer_deadline, self._term.guard.valid_until or math.inf)
        if self._awaits_welcome:
            return due
        run = self._term.runs.running
        if run and run.has_unsent_progress:
            due = min(due, self._next_progress)
        return min(due, self._next_heartbeat)

    def _send_hello(self) -> None:
        term = self._term
        self._awaits_welcome = True
        self._answer_deadline = boot_ms() + WELCOME_TIMEOUT_MS
        hello = {
            "protocol": PROTOCOL,
            "features": ["members"],
            "runtimeId": RUNTIME_ID,
            "sessions": [],
            "leases": [] if term.token is None else [{"name": term.lease, "token": term.token}],
            "key": term.key,
            # Clears the capabilities of an earlier agent with this id, so that this one gets no sessions.
            "registration": {"agentId": term.agent_id, "platform": RUNTIME_ID},
        }
        self._send(_frames.encode("hello", hello))

    def _send_heartbeat(self) -> None:
        self._next_heartbeat = boot_ms() + self._heartbeat_interval
        self._answer_deadline = min(self._answer_deadline, boot_ms() + self._patience_ms)
        self._send_keepalive()
        self._send(_frames.encode("heartbeat", {}))
        self._send(b"", WSMsgType.PING)

    def _send_keepalive(self) -> None:
        term = self._term
        if term.token is not None:
            seq = term.guard.record_sent(boot_ms())
            self._send(_frames.encode("lease_keepalive", {"name": term.lease, "token": term.token, "seq": seq}))

    def _send(self, data: bytes, kind: WSMsgType = WSMsgType.TEXT) -> None:
        self._unwritten.append((data, kind))
        self._has_unwritten.set()

    async def _write(self) -> None:
        """Writes the queued frames. Needs no timeout, because a node that does not read answers no ping."""
        try:
            while True:
                await self._has_unwritten.wait()
                while self._unwritten:
                    await self._websocket.send_frame(*self._unwritten.popleft())
                self._has_unwritten.clear()
        except (aiohttp.ClientError, OSError) as error:
            raise Unreachable(f"the connection broke: {error!r}") from error
