"""TCP proxies on loopback that cut processes off from each other.

A cut holds the bytes back and keeps the connection open, so they arrive late, as after a real partition. Threads do the
copying, because the nodes must reach each other while the event loop of a test is busy.
"""

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path


class Network:
    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._cut: set[int] = set()
        self._changed = threading.Condition()
        # Sockets of the proxies towards their clients.
        self._accepted: set[socket.socket] = set()

    def proxy(self, port: int, listener: Callable[[], int | None]) -> int:
        """Returns a port that leads to `port`. Cutting the process that `listener` returns cuts all its connections."""
        server = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._stack.callback(server.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(server, port, listener), daemon=True).start()
        return int(server.getsockname()[1])

    @contextlib.contextmanager
    def cutting(self, process: int) -> Iterator[None]:
        """Holds back all traffic of a process that passes a proxy."""
        self._set_cut(self._cut | {process})
        try:
            yield
        finally:
            self._set_cut(self._cut - {process})

    def reset(self, process: int) -> None:
        """Closes the connections that a process has opened."""
        for client in list(self._accepted):
            with contextlib.suppress(OSError):
                if _owns(process, _inode_of(client.getpeername()[1], client.getsockname()[1])):
                    client.shutdown(socket.SHUT_RDWR)

    def _set_cut(self, processes: set[int]) -> None:
        with self._changed:
            self._cut = processes
            self._changed.notify_all()

    def _accept(self, server: socket.socket, port: int, listener: Callable[[], int | None]) -> None:
        with contextlib.suppress(OSError):  # the test has ended
            while True:
                threading.Thread(target=self._serve, args=(server.accept()[0], port, listener), daemon=True).start()

    def _serve(self, client: socket.socket, port: int, listener: Callable[[], int | None]) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as target:
            inode = _inode_of(client.getpeername()[1], client.getsockname()[1])
            # Whether a process is at one end of this connection.
            is_end: dict[int, bool] = {}

            def is_open() -> bool:
                for process in self._cut - is_end.keys():
                    is_end[process] = process == listener() or _owns(process, inode)
                return not any(is_end[process] for process in self._cut)

            self._accepted.add(client)
            back = threading.Thread(target=self._copy, args=(target, client, is_open), daemon=True)
            back.start()
            self._copy(client, target, is_open)
            back.join()
            self._accepted.discard(client)

    def _copy(self, source: socket.socket, sink: socket.socket, is_open: Callable[[], bool]) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                data = source.recv(1 << 16)
                with self._changed:
                    self._changed.wait_for(is_open)
                if not data:
                    break
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def _inode_of(local_port: int, remote_port: int) -> str:
    for line in Path("/proc/net/tcp").read_text().splitlines():
        fields = line.split()
        if fields[1].endswith(f":{local_port:04X}") and fields[2].endswith(f":{remote_port:04X}"):
            return fields[9]
    return ""


def _owns(process: int, inode: str) -> bool:
    return has_open(process, f"socket:[{inode}]")


def has_open(process: int, name: str) -> bool:
    with contextlib.suppress(FileNotFoundError):
        for link in Path(f"/proc/{process}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if link.readlink().name == name:
                    return True
    return False
