"""The blocking client: each method runs its asyncio counterpart on one event loop in a background thread.

The thread also renews leases and forwards ports while the caller computes. It works inside another event loop, such as
that of a notebook.
"""

import asyncio
import atexit
import concurrent.futures
import contextlib
import functools
import inspect
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar

from . import _signals
from ._agent import AsyncAgent
from ._agents import AsyncAgents
from ._client import AsyncClient
from ._commands import AsyncCommands
from ._config import StrPath
from ._events import Event
from ._handlers import AsyncCommand
from ._homes import AsyncHomes
from ._jobs import AsyncJob
from ._leadership import AsyncLeadership
from ._ports import AsyncConnection
from ._process import AsyncProcess, Output
from ._rollouts import AsyncRollouts
from ._secrets import AsyncSecrets
from ._sessions import AsyncSession, AsyncSessions
from ._transport import close_all_pools
from .errors import ApiError
from .records import SessionRecord

# Time at the exit of the interpreter for interrupted calls to delete their sessions.
EXIT_TIMEOUT = 5.0

A = TypeVar("A")
R = TypeVar("R")
S = TypeVar("S")
P = ParamSpec("P")
H = TypeVar("H", bound=Callable[["Command"], Any])

# By process id, because a forked child has no threads.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def _run(awaitable: Awaitable[R]) -> R:
    if os.getpid() not in _loops:
        loop = asyncio.new_event_loop()
        if _loops.setdefault(os.getpid(), loop) is loop:
            threading.Thread(target=loop.run_forever, name="regent-client", daemon=True).start()
        else:
            loop.close()

    async def call() -> R:
        return await awaitable

    future = asyncio.run_coroutine_threadsafe(call(), _loops[os.getpid()])
    try:
        return future.result()
    finally:
        future.cancel()  # after Ctrl-C


@atexit.register
def _finish() -> None:
    async def finish() -> None:
        if interrupted := [task for task in asyncio.all_tasks() if task.cancelling()]:
            await asyncio.wait(interrupted, timeout=EXIT_TIMEOUT)
        await close_all_pools()

    if os.getpid() in _loops:
        _run(finish())


def _iterate(source: AsyncIterator[R]) -> Iterator[R]:
    async def step() -> R | None:
        return await anext(source, None)

    while (item := _run(step())) is not None:
        yield item


class _Wrapper(Generic[A]):
    def __init__(self, inner: A) -> None:
        self._inner = inner


def _converting(
    method: Callable[Concatenate[A, P], R], convert: Callable[[R], S]
) -> Callable[Concatenate[_Wrapper[A], P], S]:
    """Derives a method, with the signature and the documentation of the asyncio one."""

    def call(self: _Wrapper[A], /, *args: P.args, **kwargs: P.kwargs) -> S:
        return convert(method(self._inner, *args, **kwargs))

    functools.update_wrapper(call, method)
    return call


def _call(method: Callable[Concatenate[A, P], Awaitable[R]]) -> Callable[Concatenate[_Wrapper[A], P], R]:
    return _converting(method, _run)


def _direct(method: Callable[Concatenate[A, P], R]) -> Callable[Concatenate[_Wrapper[A], P], R]:
    return _converting(method, lambda result: result)


def _context(
    method: Callable[Concatenate[A, P], AbstractAsyncContextManager[R]], wrap: Callable[[R], S]
) -> Callable[Concatenate[_Wrapper[A], P], AbstractContextManager[S]]:
    @contextlib.contextmanager
    def enter(manager: AbstractAsyncContextManager[R]) -> Iterator[S]:
        value, pid = _run(manager.__aenter__()), os.getpid()
        try:
            yield wrap(value)
        finally:
            if pid == os.getpid():  # a forked child must not release the lease of its parent
                _run(manager.__aexit__(None, None, None))

    return _converting(method, enter)


class Leadership(_Wrapper[AsyncLeadership]):
    """A held lease. Call `is_valid` directly before each action, and pass `token` to the target of the action."""

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def token(self) -> int:
        return self._inner.token

    @property
    def error(self) -> ApiError | None:
        """The reason, once the lease is certainly lost."""
        return self._inner.error

    is_valid = _converting(AsyncLeadership.is_valid, bool)
    wait_invalid = _call(AsyncLeadership.wait_invalid)


class Command(_Wrapper[AsyncCommand]):
    """A command as its handler gets it. `AsyncCommand` explains the attributes."""

    def __init__(self, inner: AsyncCommand) -> None:
        super().__init__(inner)
        self.id = inner.id
        self.payload = inner.payload
        self.sender = inner.sender
        self.token = inner.token
        self.attempt = inner.attempt

    is_valid = _converting(AsyncCommand.is_valid, bool)
    progress = _direct(AsyncCommand.progress)
    wait_invalid = _call(AsyncCommand.wait_invalid)


class Agent(_Wrapper[AsyncAgent]):
    """Counterpart of `AsyncAgent` whose handlers are plain functions. A command can run more than once."""

    def on(self, action: str) -> Callable[[H], H]:
        """Decorates the handler of an action. One handler runs at a time, in a thread of its own.

        It returns the result: up to 512 KiB of JSON. An exception, or a result that is no JSON, fails the command.
        """

        def register(handler: H) -> H:
            if inspect.iscoroutinefunction(handler):
                raise TypeError("a handler with `async def` needs an agent of AsyncClient")

            @self._inner.on(action)
            async def call(command: AsyncCommand) -> Any:
                return await _in_thread(lambda: handler(Command(command)))

            return handler

        return register

    def run(self) -> None:
        """Executes commands whenever this replica leads, until `stop`. Raises only what retries cannot solve.

        On the main thread, SIGTERM and SIGINT call `stop`, unless the program handles them. A second signal ends the
        process.
        """
        with _signals.stopping_at(_signals.unhandled(), self.stop):
            _run(self._inner.run())

    describe = _direct(AsyncAgent.describe)
    stop = _direct(AsyncAgent.stop)


def _in_thread(function: Callable[[], R]) -> Awaitable[R]:
    """Unlike `asyncio.to_thread`, it needs no thread of a shared pool, and delays no exit."""
    future: concurrent.futures.Future[R] = concurrent.futures.Future()

    def call() -> None:
        try:
            future.set_result(function())
        except StopIteration as error:  # which no future of asyncio accepts
            future.set_exception(RuntimeError(repr(error)))
        except BaseException as error:
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    threading.Thread(target=call, name="regent-handler", daemon=True).start()
    return asyncio.wrap_future(future)


class Agents(_Wrapper[AsyncAgents]):
    get = _call(AsyncAgents.get)
    list = _call(AsyncAgents.list)
    register = _call(AsyncAgents.register)
    create_token = _call(AsyncAgents.create_token)
    create_join_token = _call(AsyncAgents.create_join_token)
    cordon = _call(AsyncAgents.cordon)
    uncordon = _call(AsyncAgents.uncordon)
    drain = _call(AsyncAgents.drain)
    delete = _call(AsyncAgents.delete)


class Commands(_Wrapper[AsyncCommands]):
    send = _call(AsyncCommands.send)
    create = _call(AsyncCommands.create)
    wait = _call(AsyncCommands.wait)
    get = _call(AsyncCommands.get)
    list = _call(AsyncCommands.list)
    cancel = _call(AsyncCommands.cancel)
    retry = _call(AsyncCommands.retry)
    delete = _call(AsyncCommands.delete)


class Rollouts(_Wrapper[AsyncRollouts]):
    start = _call(AsyncRollouts.start)
    wait = _call(AsyncRollouts.wait)
    get = _call(AsyncRollouts.get)
    list = _call(AsyncRollouts.list)
    agents = _call(AsyncRollouts.agents)
    cancel = _call(AsyncRollouts.cancel)
    retry = _call(AsyncRollouts.retry)
    delete = _call(AsyncRollouts.delete)


class Process(_Wrapper[AsyncProcess]):
    """Iterate over it to receive the output. Afterwards, `exit_code` is set."""

    @property
    def exit_code(self) -> int | None:
        return self._inner.exit_code

    def __iter__(self) -> Iterator[Output]:
        return _iterate(self._inner)

    write = _call(AsyncProcess.write)
    write_eof = _call(AsyncProcess.write_eof)
    signal = _call(AsyncProcess.signal)
    resize = _call(AsyncProcess.resize)


class Job(_Wrapper[AsyncJob]):
    """A program in the background. It ends at the latest with the connection of the client."""

    wait = _call(AsyncJob.wait)
    read = _call(AsyncJob.read)
    write = _call(AsyncJob.write)
    write_eof = _call(AsyncJob.write_eof)
    signal = _call(AsyncJob.signal)
    kill = _call(AsyncJob.kill)


def _job(call: Awaitable[AsyncJob]) -> Job:
    return Job(_run(call))


class Connection(_Wrapper[AsyncConnection]):
    """A TCP connection to a port of a session."""

    read = _call(AsyncConnection.read)
    write = _call(AsyncConnection.write)
    write_eof = _call(AsyncConnection.write_eof)


class Session(_Wrapper[AsyncSession]):
    """A session. `record` is its JSON as last read. The end of a `with` block calls `delete(erase=True)`."""

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def id(self) -> int:
        return self._inner.id

    @property
    def home(self) -> str | None:
        return self._inner.home

    @property
    def state(self) -> str:
        return self._inner.state

    @property
    def record(self) -> SessionRecord:
        return self._inner.record

    def __repr__(self) -> str:
        return repr(self._inner)

    def __enter__(self) -> Self:
        self._pid = os.getpid()
        return self

    def __exit__(self, *_: object) -> None:
        if self._pid == os.getpid():  # a forked child must not delete the session of its parent
            self.delete(erase=True)

    refresh = _call(AsyncSession.refresh)
    wait = _call(AsyncSession.wait)
    delete = _call(AsyncSession.delete)
    set_lifetime = _call(AsyncSession.set_lifetime)
    hibernate = _call(AsyncSession.hibernate)
    wake = _call(AsyncSession.wake)
    restart = _call(AsyncSession.restart)
    run = _call(AsyncSession.run)
    exec = _call(AsyncSession.exec)
    spawn = _converting(AsyncSession.spawn, _job)
    exec_stream = _context(AsyncSession.exec_stream, Process)
    read_file = _call(AsyncSession.read_file)
    write_file = _call(AsyncSession.write_file)
    download = _call(AsyncSession.download)
    upload = _call(AsyncSession.upload)
    read_text = _call(AsyncSession.read_text)
    list_files = _call(AsyncSession.list_files)
    stat = _call(AsyncSession.stat)
    remove = _call(AsyncSession.remove)
    logs = _call(AsyncSession.logs)
    follow_logs = _converting(AsyncSession.follow_logs, _iterate)
    link = _call(AsyncSession.link)
    connect = _context(AsyncSession.connect, Connection)
    forward = _context(AsyncSession.forward, int)


def _session(call: Awaitable[AsyncSession]) -> Session:
    return Session(_run(call))


def _sessions(call: Awaitable[Sequence[AsyncSession]]) -> list[Session]:
    return [Session(session) for session in _run(call)]


def _events(source: AsyncIterator[Event]) -> Iterator[Event]:
    return _iterate(source)


class Sessions(_Wrapper[AsyncSessions]):
    create = _converting(AsyncSessions.create, _session)
    get = _converting(AsyncSessions.get, _session)
    list = _converting(AsyncSessions.list, _sessions)


class Homes(_Wrapper[AsyncHomes]):
    get = _call(AsyncHomes.get)
    list = _call(AsyncHomes.list)
    delete = _call(AsyncHomes.delete)
    undelete = _call(AsyncHomes.undelete)
    snapshot = _call(AsyncHomes.snapshot)
    revert = _call(AsyncHomes.revert)
    clone = _call(AsyncHomes.clone)
    export = _call(AsyncHomes.export)
    history = _call(AsyncHomes.history)
    list_files = _call(AsyncHomes.list_files)
    download = _call(AsyncHomes.download)
    delete_snapshot = _call(AsyncHomes.delete_snapshot)


class Secrets(_Wrapper[AsyncSecrets]):
    set = _call(AsyncSecrets.set)
    list = _call(AsyncSecrets.list)
    delete = _call(AsyncSecrets.delete)


def _constructor(create: Callable[P, Awaitable[AsyncClient]]) -> Callable[P, "Client"]:
    @functools.wraps(create)
    def call(*args: P.args, **kwargs: P.kwargs) -> "Client":
        client = Client.__new__(Client)
        client._wrap(_run(create(*args, **kwargs)))
        return client

    return call


class Client(_Wrapper[AsyncClient]):
    """Blocking counterpart of `AsyncClient`, with the same arguments. Threads can share it."""

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        context: str | None = None,
        ca_file: StrPath | None = None,
        cert_file: StrPath | None = None,
        key_file: StrPath | None = None,
        timeout: float = 20,
    ) -> None:
        self._wrap(
            AsyncClient(
                urls, token, context=context, ca_file=ca_file, cert_file=cert_file, key_file=key_file, timeout=timeout
            )
        )

    def _wrap(self, inner: AsyncClient) -> None:
        self._inner = inner
        self.sessions = Sessions(inner.sessions)
        self.homes = Homes(inner.homes)
        self.secrets = Secrets(inner.secrets)
        self.agents = Agents(inner.agents)
        self.commands = Commands(inner.commands)
        self.rollouts = Rollouts(inner.rollouts)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    enroll = staticmethod(_constructor(AsyncClient.enroll))
    close = _call(AsyncClient.close)
    lead = _context(AsyncClient.lead, Leadership)
    agent = _converting(AsyncClient.agent, Agent)
    events = _context(AsyncClient.events, _events)
    request = _call(AsyncClient.request)
