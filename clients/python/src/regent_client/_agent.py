"""Agents that execute custom actions. docs/reference/agent-protocol.md describes the frames.

A replica goes through terms (`_term`): it campaigns for the agent's lease, leads, and loses the lease. A term outlives
its connections (`_agent_connection`), and the handlers (`_runs`) outlive the terms. The Rust client makes the same
steps, and clients/vectors/agent.json specifies them.

Invariant: a term begins only while no handler runs.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from . import _signals
from ._description import Description
from ._guard import MAX_TTL_MS
from ._handlers import Handler
from ._members import Members
from ._rejoin import Rejoin
from ._runs import Runs
from ._term import Term
from ._transport import Transport, log
from ._upkeep import Upkeep

MIN_TTL_MS = 1_000

H = TypeVar("H", bound=Handler)


class AsyncAgent:
    """An agent with one handler for each action. Each process that runs it is a replica; one of them gets commands.

    A command can run more than once: if the leader fails before the cluster has stored the result, the next leader runs
    it again, with the same id and a higher fencing token. The sender limits that with `max_attempts`.
    """

    def __init__(self, transport: Transport, upkeep: Upkeep, agent_id: str, ttl: float) -> None:
        if not MIN_TTL_MS <= ttl * 1000 <= MAX_TTL_MS:
            raise ValueError(f"ttl must be 1 to 3600 seconds, not {ttl}")
        self._transport = transport
        self._upkeep = upkeep
        self._id = agent_id
        self._ttl_ms = round(ttl * 1000)
        self._runs = Runs()
        self._description = Description()
        self._is_stopping = False
        self._is_running = False
        self._term: Term | None = None

    def on(self, action: str) -> Callable[[H], H]:
        """Decorates the handler of an action. One handler runs at a time, and it must not block the event loop.

        It returns the result: up to 512 KiB of JSON. An exception, or a result that is no JSON, fails the command.
        """

        def register(handler: H) -> H:
            _require_coroutine_function(handler)
            self._runs.handlers[action] = handler
            return handler

        return register

    def describe(self, *, labels: Mapping[str, str] | None = None, metadata: Any = None) -> None:
        """Replaces the agent's own labels, its metadata, or both. `{}` empties one. Any thread may call it.

        Does not wait: the cluster stores the description of the leading replica within about a second. An operator's
        label wins over the agent's own. `metadata` is up to 64 KiB of JSON, such as `{"version": "1.2"}`.
        """
        self._description.update(labels, metadata)
        self._in_term(Term.advance)

    async def run(self) -> None:
        """Registers the agent if necessary, and executes commands whenever this replica leads, until `stop`.

        Reconnects while no node answers. Raises only what retries cannot solve, such as `Unauthenticated`. Takes no
        signal. Cancelling it ends the leadership without a report, and leaves a running handler to finish.
        """
        if self._is_running:
            raise RuntimeError(f"agent {self._id} already runs; create another one for a second replica")
        self._is_running = True
        members = Members(self._transport, self._upkeep)
        following = asyncio.create_task(members.follow())
        rejoin = Rejoin()
        delay = 0.0
        try:
            while True:
                if run := self._runs.running:
                    log.warning("agent %s has no lease; waiting for the handler of command %s", self._id, run.key[0])
                    await self._runs.wait_until_idle()
                # `stop` sets its flag and then reads the term, so one of the two sides notices the other.
                self._term = Term(
                    members, rejoin, self._id, self._ttl_ms, self._runs, self._description, lambda: self._is_stopping
                )
                if self._is_stopping:
                    return
                await self._term.run(delay)
                delay = rejoin.next_delay()
        finally:
            self._is_running = False
            self._term = None
            following.cancel()

    async def run_until_signal(self) -> None:
        """Like `run`, but SIGTERM and SIGINT call `stop`. A second signal ends the process. Needs the main thread."""
        with _signals.stopping_at(_signals.STOP_SIGNALS, self.stop):
            await self.run()

    def stop(self) -> None:
        """Makes `run` start no further command, report the running one, release the lease and return.

        Does not wait, and any thread may call it. A stopped agent stays stopped.
        """
        self._is_stopping = True
        self._in_term(Term.begin_stop)

    def _in_term(self, step: Callable[[Term], None]) -> None:
        """Schedules a step of the current term, if there is one, on its event loop."""
        if term := self._term:
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                term.loop.call_soon_threadsafe(step, term)


def _require_coroutine_function(handler: Handler) -> None:
    if not inspect.iscoroutinefunction(handler):
        raise TypeError("a handler without `async def` needs an agent of Client")
