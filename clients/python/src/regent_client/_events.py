"""Events of the cluster. Invariant: none is missed or repeated, whichever node continues the stream."""

import asyncio
import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass
from typing import Any

from aiohttp import ClientResponse

from ._transport import ATTEMPT_TIMEOUT, Transport, backoff, is_retryable, log, read_chunk
from .errors import Busy, Gone, RegentError, StreamError

# Nodes send a comment at least every 15 s.
SILENCE_TIMEOUT = 45.0
MAX_EVENT_BYTES = 16 << 20


@dataclass(frozen=True)
class Event:
    """A change of a record. `kind` is like `session.running`; `record` is `None` after a deletion."""

    id: str
    kind: str
    subject: str
    time: str
    record: dict[str, Any] | None


@contextlib.asynccontextmanager
async def subscribe(transport: Transport, target: str, after: str | None) -> AsyncGenerator[AsyncIterator[Event], None]:
    response: ClientResponse | None = None

    async def connect() -> ClientResponse:
        headers = {"Last-Event-ID": after} if after else {}
        return await transport.retry(lambda node: transport.open(node, "GET", target, ATTEMPT_TIMEOUT, headers), "read")

    async def events() -> AsyncGenerator[Event, None]:
        nonlocal after, response
        delays = backoff(0.1, 5)
        while is_open:
            try:
                response = response or await connect()
                rest = b""
                while chunk := await read_chunk(response, SILENCE_TIMEOUT):
                    delays = backoff(0.1, 5)
                    *messages, rest = (rest + chunk).split(b"\n\n")
                    if len(rest) > MAX_EVENT_BYTES:
                        raise RegentError(f"an event has more than {MAX_EVENT_BYTES} bytes")
                    for position, event in map(_parse, messages):
                        after = position or after
                        if event:
                            yield event
            except RegentError as error:
                if not is_retryable(error) and not isinstance(error, StreamError | Busy):
                    raise
                log.debug("event stream broke; reconnecting: %s", error)
            if response:
                response.close()
                response = None
                transport.preferred = (transport.preferred + 1) % len(transport.urls)
            await asyncio.sleep(next(delays))

    response = await connect()
    is_open = True
    try:
        # Until the first event, a reconnect continues after the last possible event of the current revision.
        after = after or f"{response.headers['X-Regent-Index']}.{2**32 - 1}"
        yield events()
    finally:
        is_open = False
        if response:
            response.close()


def _parse(message: bytes) -> tuple[str | None, Event | None]:
    """Returns the id to resume after, and the event. An id without data passes events that the stream leaves out."""
    fields = [line.partition(b":") for line in message.split(b"\n")]
    data = b"\n".join(value for name, _, value in fields if name == b"data").decode().strip()
    if any(name == b"event" and value.strip() == b"gone" for name, _, value in fields):
        raise Gone({"code": "gone", "status": 410, "detail": data})
    if not data:
        return next((value.decode().strip() for name, _, value in fields if name == b"id"), None), None
    event = json.loads(data)
    return event["id"], Event(event["id"], event["kind"], event["subject"], event["time"], event.get("record"))
