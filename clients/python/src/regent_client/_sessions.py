"""Sessions: their life cycle, and the entry points to their programs, files, logs and ports."""

import asyncio
import contextlib
import errno
import math
import posixpath
import shlex
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from pathlib import Path
from typing import Any, Self, cast

from . import _archive, _files, _logs, _ports, _process
from ._config import StrPath
from ._files import FileInfo
from ._jobs import AsyncJob
from ._ports import AsyncConnection
from ._process import AsyncProcess, ExecResult
from ._transport import (
    ATTEMPT_TIMEOUT,
    Transport,
    WebSocket,
    close_websocket,
    log,
    new_key,
    now,
    read_chunk,
    route,
)
from ._waiting import Waiter
from .errors import (
    ApiError,
    Busy,
    CommandFailed,
    Forbidden,
    InvalidRequest,
    NotFound,
    RegentError,
    SessionEnded,
    StreamError,
    Unreachable,
    UnsafeArchive,
)
from .records import SessionRecord

FINAL_STATES = ("terminated", "failed", "lost")
# A node holds a create for this time if the session does not run earlier.
CREATE_WAIT = 2
MAX_BUFFERED_BYTES = 64 << 20
MAX_LINKS_FOLLOWED = 8
# Time without progress after which a copy fails. A session can stop the program that copies its files.
COPY_SILENCE_TIMEOUT = 120.0
# Limit of the HTTP server of a node.
MAX_TARGET_BYTES = 65_534
# Longer scripts travel in a file. A URL needs up to three characters per byte, and proxies often limit it to 8 KiB.
MAX_INLINE_SCRIPT_BYTES = 2048
SHELLS = ("sh", "bash", "dash", "zsh")


class AsyncSessions:
    def __init__(self, transport: Transport, waiter: Waiter) -> None:
        self._transport = transport
        self._waiter = waiter

    async def create(
        self,
        /,
        template: str,
        *,
        wait: bool = True,
        timeout: float | None = 300,
        lifetime: float | None = None,
        name: str | None = None,
        home: str | None = None,
        env: Mapping[str, str] | None = None,
        secrets: Mapping[str, str] | None = None,
        args: Sequence[str] | None = None,
        size: str | None = None,
        cpu: str | None = None,
        memory: str | None = None,
        gpu: int | None = None,
        disk: str | None = None,
        tags: Sequence[str] | None = None,
        **fields: Any,
    ) -> "AsyncSession":
        """Creates a session and waits until it runs. Deletes it if that wait fails or is cancelled,
        unless it has taken over the files of an ended session with its name.

        The cluster ends the session after `lifetime` seconds, even if the caller has crashed.
        `home` names a persistent home, which one session uses at a time.
        `secrets` maps variables to the names of your secrets.
        `fields` are further fields of `POST /sessions`: `idle_timeout="1h"` sets `idleTimeout`.
        """
        resources = _given(cpu=cpu, memory=memory, gpu=gpu, disk=disk)
        for resource, amount in (fields.get("resources") or {}).items():
            _set_once(resources, resource, amount)
        fields |= {"env": env and dict(env), "args": args, "tags": tags, "resources": resources}
        fields |= {"name": name, "home": home, "size": size, "secrets": dict(secrets) if secrets else None}
        body = _given(**fields)
        if lifetime is not None:
            if body.get("maxSessionDuration"):
                raise ValueError("lifetime sets max_session_duration: pass only one of them")
            body["maxSessionDuration"] = f"{math.ceil(lifetime)}s"
        body["template"], key = template, new_key()

        async def post(node: int) -> Any:
            if wait:
                with contextlib.suppress(Busy):  # a node limits the number of requests that wait
                    target = route("sessions", wait=f"{CREATE_WAIT}s")
                    return await self._transport.attempt(node, "POST", target, body, key, ATTEMPT_TIMEOUT + CREATE_WAIT)
            return await self._transport.attempt(node, "POST", route("sessions"), body, key, ATTEMPT_TIMEOUT)

        inherits_files = False
        if name:
            with contextlib.suppress(NotFound, Forbidden):
                inherits_files = bool((await self.get(name)).record.get("filesKeptUntil"))
        created = asyncio.create_task(self._transport.retry(post, "write"))
        try:
            async with asyncio.timeout(timeout):
                session = AsyncSession(self._transport, self._waiter, await asyncio.shield(created))
                if wait and not session._has_reached("running"):
                    await session.wait(timeout=None)
                return session
        except NotFound:
            raise  # there is no session to delete, and its name may belong to a later one
        except (asyncio.CancelledError, TimeoutError, ApiError, Unreachable) as error:
            # The caller never learns the name, and could not delete the session.
            with contextlib.suppress(RegentError):
                session = AsyncSession(self._transport, self._waiter, await created)
                try:
                    if not inherits_files:
                        await session.delete()
                except RegentError as failure:
                    log.warning("failed to delete session %s; delete it yourself: %s", session.name, failure)
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"the session of {template} did not run within {timeout} s") from None
            raise

    async def get(self, name: str) -> "AsyncSession":
        return AsyncSession(self._transport, self._waiter, await self._transport.call("GET", route("sessions", name)))

    async def list(
        self, *, user: str | None = None, state: str | None = None, tag: str | None = None
    ) -> Sequence["AsyncSession"]:
        records = await self._transport.all_pages("sessions", user=user, state=state, tag=tag)
        return [AsyncSession(self._transport, self._waiter, record) for record in records]


class AsyncSession:
    """A session. `record` is its JSON as last read. The end of a `with` block calls `delete(erase=True)`."""

    def __init__(self, transport: Transport, waiter: Waiter, record: dict[str, Any]) -> None:
        self.name: str = record["name"]
        self.record = cast(SessionRecord, record)
        self._transport = transport
        self._waiter = waiter

    def __repr__(self) -> str:
        return f"<session {self.name}: {self.state}>"

    @property
    def id(self) -> int:
        """Number of the session. Unlike the name, it is never reused."""
        return self.record["id"]

    @property
    def home(self) -> str | None:
        """Name of the persistent home, or `None` if the home is temporary."""
        return self.record.get("home")

    @property
    def state(self) -> str:
        """State as last read. Newer clusters may have further states."""
        return self.record["state"]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.delete(erase=True)

    async def refresh(self) -> None:
        """Reads the record. Raises `NotFound` if it is gone, also if a later session has the name."""
        self._update(await self._transport.call("GET", self._route()))

    def _update(self, record: SessionRecord) -> None:
        if self.record.get("id") not in (None, record.get("id")):
            detail = f"session {self.name} has ended, and a later session has its name"
            raise NotFound({"code": "session_not_found", "status": 404, "detail": detail})
        self.record = record

    async def wait(self, state: str = "running", *, timeout: float | None = 300) -> None:
        """Waits for a state. Raises `SessionEnded` if the session ends otherwise, and `TimeoutError`.

        A program that has already exited with code 0 counts as `running`.
        """

        def has_reached(record: SessionRecord) -> bool:
            self._update(record)
            return self._has_reached(state)

        try:
            async with asyncio.timeout(timeout):
                await self._waiter.until(self._route(), has_reached)
        except TimeoutError:
            raise TimeoutError(f"{self._describe()}, and not {state} after {timeout} s") from None

    def _has_reached(self, state: str) -> bool:
        if self.state == state:
            return state != "running" or not self.record.get("agentOffline")
        end = self.record.get("exit")
        if state == "running" and self.state == "terminated" and end and end["code"] == 0:
            return True
        if self.state in FINAL_STATES:
            raise SessionEnded("\n".join(filter(None, [self._describe(), self.record.get("lastOutput")])))
        return False

    def _describe(self) -> str:
        return ": ".join(filter(None, [f"session {self.name} is {self.state}", self.record.get("reason")]))

    async def delete(self, *, erase: bool = False) -> None:
        """Ends the session, and returns before it has ended. A persistent home stays.

        A temporary home goes to the trash for 7 days. It is erased with `erase`, or if the request or the template
        of the session has set `persistentHome` to false.
        """
        with contextlib.suppress(NotFound):
            try:
                await self._act("DELETE", erase=erase)
            except InvalidRequest:
                if not erase:
                    raise
                # A node of the previous version rejects the parameter. Its cluster erases every temporary home.
                await self._act("DELETE")

    async def _act(self, method: str, *action: str, body: Any = None, **query: object) -> None:
        # The id protects a later session with this name.
        await self._transport.call(method, self._route(*action, id=self.record.get("id"), **query), body)

    async def set_lifetime(self, seconds: float) -> None:
        """Lets the cluster end the session `seconds` from now, in place of any earlier limit."""
        await self.refresh()  # protects a later session with this name
        # The limit counts from the creation. An empty change returns the time of the cluster, which may not be ours.
        record = await self._transport.call("PATCH", self._route(), {})
        age = datetime.fromisoformat(record["updatedAt"]) - datetime.fromisoformat(record["createdAt"])
        limit = f"{math.ceil(age.total_seconds() + seconds)}s"
        self.record = await self._transport.call("PATCH", self._route(), {"maxSessionDuration": limit})

    async def hibernate(self) -> None:
        await self._act("PUT", "hibernate")

    async def wake(self) -> None:
        await self._act("PUT", "wake")

    async def restart(
        self,
        *,
        empty_home: bool = False,
        from_save: bool = False,
        update: bool = False,
        size: str | None = None,
        cpu: str | None = None,
        memory: str | None = None,
        gpu: int | None = None,
        disk: str | None = None,
        parameters: Mapping[str, str] | None = None,
    ) -> None:
        """Starts the program again. With `empty_home`, it starts without its files.

        With `from_save`, it does not wait for its offline agent, and continues elsewhere from the last save.
        With `update`, it uses the current template. The arguments after `update` imply it.
        """
        body = _given(empty_home=empty_home, from_save=from_save, update=update, size=size)
        body["resources"] = _given(cpu=cpu, memory=memory, gpu=gpu, disk=disk)
        body["parameters"] = dict(parameters or {})
        await self._act("POST", "restart", body=body)

    async def run(
        self,
        command: str | Sequence[str],
        *,
        check: bool = False,
        stdin: str | bytes | None = None,
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
        max_bytes: int = MAX_BUFFERED_BYTES,
    ) -> ExecResult[str]:
        """Works like `exec`, and decodes the output as UTF-8. Invalid bytes become U+FFFD."""
        raw = await self.exec(command, check=check, stdin=stdin, cwd=cwd, env=env, timeout=timeout, max_bytes=max_bytes)
        return ExecResult(*_decoded(raw))

    async def exec(
        self,
        command: str | Sequence[str],
        *,
        check: bool = False,
        stdin: str | bytes | None = None,
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
        max_bytes: int = MAX_BUFFERED_BYTES,
    ) -> ExecResult[bytes]:
        """Runs a script for `sh`, or a list of words, to its end.

        With `check`, an exit code other than 0 raises `CommandFailed`.
        """
        data = None if stdin is None else _process.to_bytes(stdin)
        async with self.exec_stream(command, stdin=data is not None, cwd=cwd, env=env, timeout=timeout) as process:
            result = await process._communicate(data, max_bytes)
        if check and result.exit_code != 0:
            raise CommandFailed(*_decoded(result))
        return result

    async def spawn(
        self,
        command: str | Sequence[str],
        *,
        stdin: bool = False,
        tty: bool = False,
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> AsyncJob:
        """Starts a program in the background. It ends at the latest with the connection of the client."""
        return AsyncJob(await self._start(command, stdin, tty, cwd, env, timeout))

    @contextlib.asynccontextmanager
    async def exec_stream(
        self,
        command: str | Sequence[str],
        *,
        stdin: bool = False,
        tty: bool = False,
        cwd: str | None = None,
        env: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> AsyncGenerator[AsyncProcess, None]:
        """Starts a program, at most once. It ends with the `with` block."""
        websocket = await self._start(command, stdin, tty, cwd, env, timeout)
        try:
            yield AsyncProcess(websocket)
        finally:
            await close_websocket(websocket, _ports.CLOSE_TIMEOUT)

    async def _start(
        self,
        command: str | Sequence[str],
        stdin: bool,
        tty: bool,
        cwd: str | None,
        env: Mapping[str, str] | None,
        timeout: float | None,
    ) -> WebSocket:
        await self.refresh()  # protects a later session with this name, and finds a node that answers
        cwd = cwd and await self._expand(cwd)
        words = await self._words(command)
        variables = [f"{name}={value}" for name, value in (env or {}).items()]
        limit = None if timeout is None else f"{math.ceil(timeout * 1000)}ms"
        target = self._route("exec", command=words, stdin=stdin, tty=tty, cwd=cwd, env=variables, timeout=limit)
        if len(target) > MAX_TARGET_BYTES:
            raise ValueError("the command and its variables are too long for a URL: pass large data through stdin")
        return await self._transport.websocket(target, "once", _process.SILENCE_TIMEOUT)

    async def _words(self, command: str | Sequence[str]) -> list[str]:
        """Returns the words for the URL. Moves a long script into a file, so that standard input stays free."""
        match words := ["/bin/sh", "-c", command] if isinstance(command, str) else list(command):
            case [str(shell), "-c" | "-lc" as flag, str(script)] if posixpath.basename(shell) in SHELLS:
                if len(script.encode()) > MAX_INLINE_SCRIPT_BYTES:
                    file = f"/tmp/regent-script-{new_key()}"
                    await self.exec(f"umask 077; set -C; cat > {file}", stdin=script, check=True)
                    return [shell, flag, f'eval "$(command -p cat {file} || echo exit 126; command -p rm {file})"']
        return words

    async def read_file(self, path: str, *, max_bytes: int = MAX_BUFFERED_BYTES) -> bytes:
        """Returns the content of a file. Follows links inside the session."""
        for _ in range(MAX_LINKS_FOLLOWED):
            async with self._archive_of(path, max_bytes + _archive.CHUNK_BYTES) as archive:
                entry = _files.file_or_link(path, await archive.next())
                if entry.issym():
                    path = _files.link_target(path, entry)
                    continue
                if entry.size > max_bytes:
                    raise StreamError(f"{path!r} has more than {max_bytes} bytes: use download or max_bytes")
                content = b"".join([chunk async for chunk in archive.content(entry)])
                if await archive.next():
                    raise UnsafeArchive(f"the session sent more than the file {path!r}")
                return content
        raise OSError(errno.ELOOP, "too many links", path)

    async def write_file(self, path: str, data: str | bytes, *, mode: int | None = None) -> None:
        """Creates or replaces a file, and creates missing folders. Follows links inside the session.

        Without `mode`, an existing file keeps its mode, and a new one gets 0644.
        """
        content = _process.to_bytes(data)
        await self.refresh()  # finds a node that answers, because a copy has a long timeout
        path, old_mode = await self._destination(await self._expand(path))
        await self._upload(path, lambda name: _archive.pack_bytes(name, content, old_mode if mode is None else mode))

    async def _destination(self, path: str) -> tuple[str, int]:
        """Returns the path and mode of the file that a write to `path` reaches."""
        for _ in range(MAX_LINKS_FOLLOWED):
            try:
                async with self._archive_of(path) as archive:
                    entry = _files.file_or_link(path, await archive.next())
            except NotFound:
                return path, 0o644
            if not entry.issym():
                return path, entry.mode
            path = _files.link_target(path, entry)
        raise OSError(errno.ELOOP, "too many links", path)

    async def read_text(self, path: str, *, max_bytes: int = MAX_BUFFERED_BYTES) -> str:
        """Returns the content of a file in UTF-8."""
        return (await self.read_file(path, max_bytes=max_bytes)).decode()

    async def list_files(self, path: str = ".") -> list[FileInfo]:
        """Returns the entries of a folder, sorted by name."""
        script = f'cd -P "$1" && find . -mindepth 1 -maxdepth 1 -exec {shlex.join(_files.STAT)} {{}} +'
        entries = (await self._exec_on(path, ["sh", "-c", script, "sh"])).split(_files.STAT_END)[:-1]
        return sorted(map(_files.parse_stat, entries), key=lambda file: file.name)

    async def stat(self, path: str) -> FileInfo:
        """Describes a file, folder or link. Raises `NotFound` if there is none."""
        return _files.parse_stat((await self._exec_on(path, _files.STAT)).removesuffix(_files.STAT_END))

    async def remove(self, path: str, *, recursive: bool = False) -> None:
        """Deletes a file or link. With `recursive`, also deletes a folder with its content."""
        # With a slash after a link, `rm` would empty the target of the link.
        await self._exec_on(path.rstrip("/"), ["rm", "-r"] if recursive else ["rm"])

    async def _exec_on(self, path: str, command: Sequence[str]) -> bytes:
        if not path:
            raise ValueError("the path is empty")
        path = posixpath.join(".", await self._expand(path))  # never looks like an option
        try:
            return (await self.exec([*command, path], check=True)).stdout
        except CommandFailed:
            async with self._archive_of(path) as archive:  # raises `NotFound` or `Forbidden`, if that is the cause
                await archive.next()
            raise

    async def download(self, path: str, local: StrPath, *, max_bytes: int = 4 << 30, max_files: int = 200_000) -> None:
        """Copies a file or folder so that it has the path `local`. Skips links that lead out of the folder."""
        async with self._archive_of(path, max_bytes) as archive:
            await _archive.extract(archive, Path(local).expanduser(), max_files)

    async def upload(self, local: StrPath, path: str) -> None:
        """Copies a file or folder so that it has this path in the session. Merges with an existing folder."""
        source = Path(local).expanduser().resolve(strict=True)
        await self.refresh()  # finds a node that answers, because a copy has a long timeout
        await self._upload(await self._expand(path), lambda name: _archive.pack_path(name, source))

    async def _expand(self, path: str) -> str:
        """Replaces a leading `~`. In a container, relative paths do not start in the home."""
        if path != "~" and not path.startswith("~/"):
            return path
        return (await self.run('printf %s "${HOME:?}"', check=True)).stdout + path[1:]

    @contextlib.asynccontextmanager
    async def _archive_of(
        self, path: str, max_bytes: int = MAX_BUFFERED_BYTES
    ) -> AsyncGenerator[_archive.Reader, None]:
        await self.refresh()  # protects a later session with this name, and finds a node that answers
        target = self._route("files", path=await self._expand(path), result=True)
        async with await self._transport.download(target) as response:
            yield _archive.Reader(lambda: read_chunk(response, COPY_SILENCE_TIMEOUT), max_bytes)

    async def _upload(self, path: str, pack: Callable[[str], AsyncGenerator[bytes, None]]) -> None:
        folder, name = posixpath.split(path)
        if name in ("", ".", ".."):
            raise ValueError(f"{path!r} does not end with a name: name the file or folder to create")
        target, local_errors = self._route("files", path=folder or "."), []

        async def body(chunks: AsyncIterator[bytes], silence: asyncio.Timeout) -> AsyncGenerator[bytes, None]:
            try:
                async for chunk in chunks:
                    with contextlib.suppress(RuntimeError):  # the attempt has ended
                        silence.reschedule(now() + COPY_SILENCE_TIMEOUT)
                    yield chunk
            except OSError as error:
                local_errors.append(error)
                raise

        async def attempt(node: int) -> None:
            chunks = pack(name)
            try:
                async with asyncio.timeout(COPY_SILENCE_TIMEOUT) as silence:
                    headers, data = {"Content-Type": "application/x-tar"}, body(chunks, silence)
                    (await self._transport.open(node, "PUT", target, None, headers, data=data)).release()
            except TimeoutError:
                raise StreamError(f"the upload of {path!r} made no progress for {COPY_SILENCE_TIMEOUT} s") from None
            finally:
                # Closes the file of a broken attempt. A generator that is reading ends when aiohttp cancels it.
                with contextlib.suppress(RuntimeError):
                    await chunks.aclose()
                if local_errors:  # aiohttp reports them as a broken connection
                    raise local_errors[0]

        await self._transport.retry(attempt, "write")

    async def logs(self, *, tail: int | None = None, since: str | None = None, previous: bool = False) -> bytes:
        """Returns the output of the session's program. `since` is a time or a duration, such as `5m`."""
        await self.refresh()  # rejects the log of a later session with this name
        target, text = self._route("logs", tail=tail, since=since, previous=previous), bytearray()
        async with await self._transport.download(target) as response:
            while chunk := await read_chunk(response, _logs.SILENCE_TIMEOUT):
                text += chunk
                if len(text) > MAX_BUFFERED_BYTES:
                    raise StreamError(f"the log has more than {MAX_BUFFERED_BYTES} bytes: use tail or follow_logs")
        return bytes(text)

    def follow_logs(self, *, tail: int | None = None, since: str | None = None) -> AsyncIterator[bytes]:
        """Yields pieces of the log until the session ends. Continues after the loss of a node."""

        async def has_ended() -> bool:
            await self.refresh()
            return self.state in FINAL_STATES

        return _logs.follow(self._transport, self.name, has_ended, tail, since)

    async def link(self, port: int = 0) -> str:
        """Returns a short-lived link that opens a port in a browser, without a login. Treat it like a password."""
        await self.refresh()  # rejects a later session with this name
        return str((await self._transport.call("POST", self._route("open"), {"port": port} if port else {}))["url"])

    def connect(self, port: int = 0) -> AbstractAsyncContextManager[AsyncConnection]:
        """Connects to a TCP port of the session; 0 is the main port of its template."""
        return _ports.connect(self._transport, self._route("ports", str(port)))

    def forward(
        self, port: int = 0, *, local_port: int = 0, wait: float | None = 10
    ) -> AbstractAsyncContextManager[int]:
        """Forwards a port of 127.0.0.1 to the session, and yields its number. All local users can connect to it.

        Raises `PortUnreachable` unless the port accepts a trial connection within `wait` seconds. `None` omits that.
        """
        return _ports.forward(self._transport, self._route("ports", str(port)), local_port, wait)

    def _route(self, *segments: str, **query: object) -> str:
        return route("sessions", self.name, *segments, **query)


def _decoded(result: ExecResult[bytes]) -> tuple[int, str, str]:
    return result.exit_code, result.stdout.decode(errors="replace"), result.stderr.decode(errors="replace")


def _given(**fields: Any) -> dict[str, Any]:
    """Returns the fields that are not `None`, under their names in the API."""
    given: dict[str, Any] = {}
    for field, value in fields.items():
        _set_once(given, _camel_case(field), value)
    return given


def _set_once(fields: dict[str, Any], name: str, value: object) -> None:
    if value is None:
        return
    if name in fields:
        raise ValueError(f"two arguments set {name}: pass only one of them")
    fields[name] = value


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)
