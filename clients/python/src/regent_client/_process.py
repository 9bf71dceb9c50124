"""A program that runs in a session. The first byte of each WebSocket message is its channel."""

import asyncio
import contextlib
import json
from dataclasses import dataclass
from typing import AnyStr, Generic, Literal, NamedTuple, Self

from aiohttp import ClientError, WSMsgType

from ._transport import WebSocket
from .errors import StreamError

STDIN, STDOUT, STDERR, STATUS, RESIZE, SIGNAL, CLOSE = 0, 1, 2, 3, 4, 5, 255
# Exit codes, as those of `regent session exec`.
TIMED_OUT, REGENT_FAILED, CANNOT_START = 124, 125, 126
# Nodes accept messages of up to 1 MiB.
MESSAGE_BYTES = 256 << 10
# Nodes send a ping after 25 s without output.
SILENCE_TIMEOUT = 90.0


@dataclass(frozen=True)
class ExecResult(Generic[AnyStr]):
    """`exit_code` is 124 after a timeout, 126 or 127 if the program cannot start, and 128 + N after signal N."""

    exit_code: int
    stdout: AnyStr
    stderr: AnyStr


class Output(NamedTuple):
    stream: Literal["stdout", "stderr"]
    data: bytes


class AsyncProcess:
    """Iterate over it to receive the output. Afterwards, `exit_code` is set."""

    def __init__(self, websocket: WebSocket) -> None:
        self.exit_code: int | None = None
        self._websocket = websocket

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Output:
        while self.exit_code is None:
            try:
                message = await self._websocket.receive()
            except (ClientError, OSError) as error:
                raise StreamError(f"the connection to the program broke: {error!r}") from error
            if message.type != WSMsgType.BINARY:
                raise StreamError(
                    "the connection to the program ended before its exit code, as it does when a node restarts"
                )
            if not message.data:
                continue
            channel, data = message.data[0], message.data[1:]
            if channel in (STDOUT, STDERR):
                return Output("stdout" if channel == STDOUT else "stderr", data)
            if channel == STATUS:
                status = json.loads(data)
                if status.get("error"):
                    raise StreamError(status["error"])
                self.exit_code = status["exitCode"]
        raise StopAsyncIteration

    async def write(self, data: str | bytes) -> None:
        """Writes to standard input. Waits while the program does not read, so read its output concurrently."""
        data = to_bytes(data)
        for start in range(0, len(data), MESSAGE_BYTES):
            await self._send(STDIN, data[start : start + MESSAGE_BYTES])

    async def write_eof(self) -> None:
        await self._send(CLOSE, bytes([STDIN]))

    async def signal(self, name: str) -> None:
        """Sends a signal, such as `INT` or `KILL`."""
        await self._send(SIGNAL, name.removeprefix("SIG").encode())

    async def resize(self, width: int, height: int) -> None:
        await self._send(RESIZE, json.dumps({"width": width, "height": height}).encode())

    async def _send(self, channel: int, data: bytes) -> None:
        try:
            await self._websocket.send_bytes(bytes([channel]) + data)
        except (ClientError, OSError) as error:
            raise StreamError(f"the connection to the program is closed: {error}") from error

    async def _communicate(self, stdin: bytes | None, max_bytes: int) -> ExecResult[bytes]:
        async def feed() -> None:
            # The program may end without reading. The output shows whether the connection broke.
            with contextlib.suppress(StreamError):
                if stdin is not None:
                    await self.write(stdin)
                    await self.write_eof()

        stdout, stderr = bytearray(), bytearray()
        feeder = asyncio.create_task(feed())
        try:
            async for stream, data in self:
                (stdout if stream == "stdout" else stderr).extend(data)
                if len(stdout) + len(stderr) > max_bytes:
                    raise StreamError(f"the program wrote more than {max_bytes} bytes: use exec_stream or max_bytes")
        finally:
            feeder.cancel()
        assert self.exit_code is not None, "the iteration ends only with an exit code"
        return ExecResult(self.exit_code, bytes(stdout), bytes(stderr))


def to_bytes(data: str | bytes) -> bytes:
    """Encodes text. Rejects other types early, because the task that sends the data cannot raise to the caller."""
    if not isinstance(data, str | bytes | bytearray | memoryview):
        raise TypeError(f"expected text or bytes, not {type(data).__name__}")
    return data.encode() if isinstance(data, str) else data
