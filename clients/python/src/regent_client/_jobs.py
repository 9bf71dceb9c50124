"""A program in the background. A task collects its output, so that the program never waits for the caller."""

import asyncio
import codecs
import contextlib

from ._ports import CLOSE_TIMEOUT
from ._process import AsyncProcess
from ._transport import WebSocket, close_websocket
from .errors import StreamError

MAX_UNREAD_BYTES = 4 << 20
# A signal waits behind input that the program does not read. After this time, closing the connection ends the program.
KILL_TIMEOUT = 5.0

# The event loop has only weak references to its tasks, and the caller may drop a job.
_collectors: set[asyncio.Task[None]] = set()


class AsyncJob:
    """A program in the background. It ends at the latest with the connection of the client."""

    def __init__(self, websocket: WebSocket) -> None:
        self._process = AsyncProcess(websocket)
        self._unread = bytearray()
        self._dropped = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._error = StreamError("the connection to the program was closed before its exit code")
        self._collector = asyncio.create_task(self._collect(websocket))
        _collectors.add(self._collector)
        self._collector.add_done_callback(_collectors.discard)

    async def wait(self, timeout: float | None = None) -> int | None:
        """Returns the exit code, or `None` if the program still runs after `timeout` seconds."""
        ended, _ = await asyncio.wait([self._collector], timeout=timeout)
        if ended and self._process.exit_code is None:
            raise self._error
        return self._process.exit_code

    async def read(self) -> str:
        """Returns the text of both streams since the last call, without waiting. Keeps only the last 4 MiB."""
        notice = f"[{self._dropped} bytes of output were dropped]\n" if self._dropped else ""
        data, self._unread, self._dropped = self._unread, bytearray(), 0
        return notice + self._decoder.decode(data, final=self._process.exit_code is not None)

    async def write(self, data: str | bytes) -> None:
        """Writes to the standard input of a job that was started with `stdin=True`."""
        await self._process.write(data)

    async def write_eof(self) -> None:
        await self._process.write_eof()

    async def signal(self, name: str) -> None:
        """Sends a signal, such as `INT`."""
        await self._process.signal(name)

    async def kill(self) -> None:
        """Kills the program and its process group, unless it has ended."""
        with contextlib.suppress(StreamError, TimeoutError):
            async with asyncio.timeout(KILL_TIMEOUT):
                await self.signal("KILL")
                await self.wait()
        self._collector.cancel()
        await asyncio.wait([self._collector])

    async def _collect(self, websocket: WebSocket) -> None:
        try:
            async for _, data in self._process:
                self._unread += data
                self._dropped += max(0, len(self._unread) - MAX_UNREAD_BYTES)
                del self._unread[:-MAX_UNREAD_BYTES]
        except StreamError as error:
            self._error = error
        finally:
            await close_websocket(websocket, CLOSE_TIMEOUT)
