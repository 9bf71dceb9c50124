"""Follows a log. After a reconnect it continues with the time of the last line, and skips what it returned before."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

from ._transport import Transport, backoff, is_retryable, log, now, read_chunk, route
from .errors import Busy, NotFound, RegentError, StreamError

# Each line starts with its time and a space.
PREFIX_BYTES = 31
# A silent log looks like a frozen node, so the client reconnects after this time.
SILENCE_TIMEOUT = 60.0


async def follow(
    transport: Transport, name: str, has_ended: Callable[[], Awaitable[bool]], tail: int | None, since: str | None
) -> AsyncGenerator[bytes, None]:
    position, delays = Position(), backoff(0.1, 2)
    first_request: float | None = None
    while True:
        is_last = False
        try:
            is_last = await has_ended()
            if time := position.reconnect():
                tail, since = None, time
            elif first_request is not None:  # no line has arrived, so all that were written since are new
                tail, since = None, f"{round((now() - first_request) * 1000) + 1}ms"
            requested = now()
            target = route("sessions", name, "logs", follow=True, timestamps=True, tail=tail, since=since)
            async with await transport.download(target) as response:
                first_request = first_request or (requested if tail == 0 else None)
                while chunk := await read_chunk(response, SILENCE_TIMEOUT):
                    if text := position.feed(chunk):
                        delays = backoff(0.1, 2)
                        yield text
            if is_last:
                return
        except RegentError as error:
            # The session has not started, or its new agent has no log yet.
            is_early = isinstance(error, NotFound) and error.code == "log_not_found" and not is_last
            if not (is_retryable(error) or is_early or isinstance(error, StreamError | Busy)):
                raise
            log.debug("connection to the log of %s broke; reconnecting: %s", name, error)
        await asyncio.sleep(next(delays))


class Position:
    """Removes the times from a log, and the bytes that an earlier connection has delivered."""

    def __init__(self) -> None:
        self._prefix = b""
        self._time = b""
        # Bytes of lines with this time that were returned, and that remain to be skipped.
        self._returned = self._skip = 0
        self._is_incomplete = False

    def reconnect(self) -> str:
        """Returns the time at which the next connection starts; empty before the first line."""
        self._prefix, self._skip = b"", self._returned
        return self._time.decode().strip()

    def feed(self, chunk: bytes) -> bytes:
        text = []
        *lines, rest = chunk.split(b"\n")
        for part in [*(line + b"\n" for line in lines), rest]:
            if missing := PREFIX_BYTES - len(self._prefix):
                self._prefix += part[:missing]
                part = part[missing:]
                if len(self._prefix) == PREFIX_BYTES and self._prefix != self._time:
                    if self._skip:
                        log.warning("lines may be missing: the log no longer has the last line that was read")
                    self._time, self._returned, self._skip = self._prefix, 0, 0
                    text.append(b"\n" * self._is_incomplete)
                    self._is_incomplete = False
            new, self._skip = part[self._skip :], max(self._skip - len(part), 0)
            if new:
                self._returned += len(new)
                self._is_incomplete = not new.endswith(b"\n")
                text.append(new)
            if part.endswith(b"\n"):
                self._prefix = b""
        return b"".join(text)
