"""Waits for a lease, renews it in the background, and releases it.

Invariants: all requests of one wait have the same idempotency key and body, so any node finds the place in the queue.
The guard learns of each renewal before it is sent, so a late response never extends it too far.
"""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncGenerator
from typing import Any

from . import errors
from ._guard import Guard, Schedule, boot_ms
from ._transport import ATTEMPT_TIMEOUT, Transport, backoff, is_retryable, log, new_key, now, overload_delay, route
from .errors import ApiError, LeaseHeld, RegentError

# A candidate leaves a frozen node after the sum of these two times.
MAX_REQUEST_WAIT = 5.0
RESPONSE_TIMEOUT = 2.0
MAX_RENEWALS_IN_FLIGHT = 32
# The timers of asyncio stop during suspend, so waits read the clock again after this time.
MAX_SLEEP_MS = 1_000
NOT_HELD = ("lease_lost", "lease_not_found")


class AsyncLeadership:
    """A held lease. Call `is_valid` directly before each action, and pass `token` to the target of the action."""

    def __init__(self, transport: Transport, name: str, grant: dict[str, Any], sent_at: int) -> None:
        self.name = name
        self.token: int = grant["token"]
        # Set once the lease is certainly lost.
        self.error: ApiError | None = None
        self._transport = transport
        self._pid = os.getpid()
        self._guard = Guard(grant["ttlMs"])
        if not grant["waited"]:
            self._guard.record_ack(self._guard.record_sent(sent_at), grant["ttlMs"])
        self._schedule = Schedule(self._guard, len(transport.urls), transport.preferred)
        self._changed = asyncio.Event()
        self._renewals: set[asyncio.Task[None]] = set()
        self._renewer = asyncio.create_task(self._renew_until_lost())

    def is_valid(self) -> bool:
        """Returns whether this process may act now. Reads the clock, so it is correct even directly after a freeze.

        It can become true again, if renewals were late and no other candidate got the lease.
        """
        return self._pid == os.getpid() and self._guard.is_valid(boot_ms())

    async def wait_invalid(self, timeout: float | None = None) -> bool:
        """Waits until the holder must stop. Returns false if the timeout ends first."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.is_valid():
                    await self._wait_for_change(self._guard.valid_until)
        return not self.is_valid()

    async def _wait_for_change(self, until: float = math.inf) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(until - boot_ms(), MAX_SLEEP_MS) / 1000):
                await self._changed.wait()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _renew_until_lost(self) -> None:
        while self.error is None:
            self._renewals = {task for task in self._renewals if not task.done()}
            time = boot_ms()
            if len(self._renewals) >= MAX_RENEWALS_IN_FLIGHT:
                await self._wait_for_change()
            elif time < self._schedule.next_due():
                await self._wait_for_change(self._schedule.next_due())
            else:
                seq = self._guard.record_sent(time)
                self._renewals.add(asyncio.create_task(self._renew(self._schedule.next_node(time, seq), seq)))

    async def _renew(self, node: int, seq: int) -> None:
        target, timeout = route("leases", self.name, "renew"), min(max(self._guard.ttl_ms / 1000, 1), 10)
        try:
            answer = await self._transport.attempt(node, "POST", target, {"token": self.token}, None, timeout)
        except RegentError as error:
            log.debug("failed to renew lease %s: %s", self.name, error)
            self._schedule.record_failure(node, boot_ms())
            if isinstance(error, ApiError) and error.code in (*NOT_HELD, "forbidden", "unauthenticated"):
                self._guard.lost()
                self.error = error
        else:
            if self._guard.record_ack(seq, answer["ttlMs"]):
                self._schedule.record_success(node, seq)
                self._transport.preferred = node
        self._notify()

    async def _resign(self) -> None:
        self._guard.lost()
        self._notify()
        for task in (self._renewer, *self._renewals):
            task.cancel()
        if self.error is not None:
            return
        target, key, ttl = route("leases", self.name, "release"), new_key(), self._guard.ttl_ms / 1000
        body, timeout = {"token": self.token}, min(ttl / 4, ATTEMPT_TIMEOUT)
        try:
            async with asyncio.timeout(ttl):
                await self._transport.retry(
                    lambda node: self._transport.attempt(node, "POST", target, body, key, timeout), "write"
                )
        except (RegentError, TimeoutError) as error:
            if not (isinstance(error, ApiError) and error.code in NOT_HELD):
                log.warning("failed to release lease %s; it will expire after its TTL: %r", self.name, error)


@contextlib.asynccontextmanager
async def lead(
    transport: Transport, name: str, holder: str, ttl: float, timeout: float | None
) -> AsyncGenerator[AsyncLeadership, None]:
    deadline = math.inf if timeout is None else now() + timeout
    while True:
        body = {"holder": holder, "ttlMs": round(ttl * 1000)}
        grant, sent_at = await _acquire(transport, route("leases", name, "acquire"), body, deadline)
        leadership = AsyncLeadership(transport, name, grant, sent_at)
        try:
            # A candidate that has waited must renew once before it acts.
            renewal_deadline = max(deadline, now() + ttl)
            while not leadership.is_valid() and leadership.error is None:
                if now() >= renewal_deadline:
                    raise errors._outcome_unknown("the lease was granted, but no renewal was confirmed in time")
                await leadership._wait_for_change()
            if leadership.error is None:
                yield leadership
                return
            # If the cluster withdrew the grant, the candidate joins the queue again.
            if leadership.error.code not in NOT_HELD or now() >= deadline:
                raise leadership.error
        finally:
            await leadership._resign()


async def _acquire(transport: Transport, target: str, body: dict[str, Any], deadline: float) -> tuple[Any, int]:
    """Returns the grant, and the time at which its request was sent."""
    key, remaining = new_key(), deadline - now()

    async def ask(node: int, wait: float) -> tuple[Any, int]:
        sent_at = boot_ms()
        request = {**body, "waitMs": math.ceil(wait * 1000)} if wait else body
        timeout = min(wait, deadline - now()) + RESPONSE_TIMEOUT if wait else ATTEMPT_TIMEOUT
        return await transport.attempt(node, "POST", target, request, key, timeout), sent_at

    if remaining > 0:
        # The body must not change, so a limited wait is divided into equal parts.
        wait = MAX_REQUEST_WAIT if remaining == math.inf else remaining / math.ceil(remaining / MAX_REQUEST_WAIT)
        node, failed, delays = transport.preferred, 0, backoff()
        while deadline - (started := now()) > wait / 20:
            try:
                acquired = await ask(node, wait)
            except LeaseHeld:
                transport.preferred, failed = node, 0
                if now() - started >= wait / 2:
                    delays = backoff()
                    continue
            except RegentError as error:
                is_closed = isinstance(error, ApiError) and error.code in ("busy", "leases_frozen")
                if not is_retryable(error) and not is_closed:
                    raise
                transport.preferred = node = (node + 1) % len(transport.urls)
                failed += 1
                if failed == len(transport.urls):
                    log.warning("no node grants leases; retrying: %s", error)
                if pause := overload_delay(error):
                    await asyncio.sleep(min(pause, deadline - now()))
                    continue
                if failed % len(transport.urls) and not is_closed:
                    continue  # without a delay, because the cluster keeps the place for two seconds only
            else:
                transport.preferred = node
                return acquired
            await asyncio.sleep(next(delays))
    # Without a wait, the request leaves the queue, or returns a grant of the last moment.
    return await transport.retry(lambda node: ask(node, 0), "write")
