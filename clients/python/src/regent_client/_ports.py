"""TCP connections to sessions, in the binary messages of a WebSocket. The text message `end` ends one direction."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncGenerator

from aiohttp import ClientError, WSMsgType

from ._process import MESSAGE_BYTES
from ._transport import Transport, WebSocket, backoff, close_websocket, log, now
from .errors import PortUnreachable, RegentError, StreamError

# Time for the session to read the last bytes: after `write_eof` and the end of its answer, and otherwise.
FLUSH_TIMEOUT = 600.0
CLOSE_TIMEOUT = 2.0


class AsyncConnection:
    """A TCP connection to a port of a session."""

    def __init__(self, websocket: WebSocket) -> None:
        self._websocket = websocket
        self._is_read_ended = self._is_write_ended = False

    async def read(self) -> bytes:
        """Returns the next bytes, or none after the session has ended its direction."""
        while not self._is_read_ended:
            message = await self._websocket.receive()
            if message.type == WSMsgType.BINARY:
                if message.data:
                    return bytes(message.data)
            elif message.type == WSMsgType.TEXT:
                self._is_read_ended = message.data == "end"
            elif message.type == WSMsgType.CLOSE and message.data in (0, 1000):
                self._is_read_ended = True
            else:
                raise StreamError(message.extra or "the connection to the port broke")
        return b""

    async def write(self, data: bytes) -> None:
        try:
            for start in range(0, len(data), MESSAGE_BYTES):
                await self._websocket.send_bytes(data[start : start + MESSAGE_BYTES])
        except (ClientError, OSError) as error:
            raise StreamError(f"the connection to the port is closed: {error}") from error

    async def write_eof(self) -> None:
        self._is_write_ended = True
        with contextlib.suppress(ClientError, OSError):  # `read` reports a broken connection
            await self._websocket.send_str("end")


@contextlib.asynccontextmanager
async def connect(transport: Transport, target: str) -> AsyncGenerator[AsyncConnection, None]:
    websocket = await transport.websocket(target, "read", None)
    connection, timeout = AsyncConnection(websocket), CLOSE_TIMEOUT
    try:
        yield connection
        if connection._is_read_ended and connection._is_write_ended:
            timeout = FLUSH_TIMEOUT
    finally:
        await close_websocket(websocket, timeout)


@contextlib.asynccontextmanager
async def forward(transport: Transport, target: str, local_port: int, wait: float | None) -> AsyncGenerator[int, None]:
    if wait is not None:
        await _wait_for_listener(transport, target, now() + wait)
    relays: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        relays.add(relay := asyncio.create_task(_relay(transport, target, reader, writer)))
        relay.add_done_callback(relays.discard)

    server = await asyncio.start_server(accept, "127.0.0.1", local_port)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for relay in relays:
            relay.cancel()
        await asyncio.gather(*relays, return_exceptions=True)


async def _wait_for_listener(transport: Transport, target: str, deadline: float) -> None:
    for delay in backoff(maximum=0.5):
        try:
            async with connect(transport, target):
                return
        except PortUnreachable:
            if now() >= deadline:
                raise
        await asyncio.sleep(delay)


async def _relay(transport: Transport, target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    async def upstream(connection: AsyncConnection) -> None:
        while data := await reader.read(MESSAGE_BYTES):
            await connection.write(data)
        await connection.write_eof()

    try:
        async with connect(transport, target) as connection, asyncio.TaskGroup() as tasks:
            tasks.create_task(upstream(connection))
            while data := await connection.read():
                writer.write(data)
                await writer.drain()
            writer.write_eof()
        writer.close()
    except* RegentError as failed:
        log.warning("forwarded connection failed: %s", failed.exceptions[0])
    except* OSError:
        pass  # the local program has gone
    finally:
        if not writer.is_closing():
            # A reset, so that the local program does not mistake a part of the data for all of it.
            with contextlib.suppress(OSError):
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            writer.transport.abort()
