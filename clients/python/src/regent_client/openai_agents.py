"""Sandbox for the OpenAI Agents SDK. Requires the extra `openai-agents`."""

import asyncio
import contextlib
import io
import shlex
import time
import uuid
from pathlib import Path
from typing import Any, Literal

from agents.sandbox import ExecResult, Manifest, User
from agents.sandbox import errors as sdk_errors
from agents.sandbox.session import BaseSandboxSession, SandboxSession, SandboxSessionState, pty_types
from agents.sandbox.session.pty_types import PtyExecUpdate
from agents.sandbox.session.sandbox_client import BaseSandboxClient
from agents.sandbox.session.tar_workspace import shell_tar_exclude_args
from agents.sandbox.snapshot import SnapshotBase, SnapshotSpec, resolve_snapshot

from . import AsyncClient, AsyncJob, AsyncSession, RegentError
from ._process import CANNOT_START, REGENT_FAILED, TIMED_OUT
from ._sessions import FINAL_STATES
from ._transport import log, route
from .errors import CommandFailed, InvalidRequest, NotFound, OutcomeUnknown, StreamError

MAX_WORKSPACE_BYTES = 1 << 30
# Limit of one answer to the model, unless the model sets another one.
MAX_OUTPUT_TOKENS = 10_000
# Time without use after which the cluster ends the session of a crashed program.
LIFETIME = 3600
# Limits the writes to the cluster.
RENEWALS_PER_LIFETIME = 60
CTRL_C = "\x03"


class RegentSandboxState(SandboxSessionState):
    type: Literal["regent"] = "regent"
    session_name: str
    # Id of the session in Regent. `session_id` belongs to the SDK.
    regent_id: int
    # False if the caller's manifest has set a root.
    is_root_in_home: bool = False


class RegentSandboxSession(BaseSandboxSession):
    state: RegentSandboxState

    def __init__(self, session: AsyncSession, state: RegentSandboxState, lifetime: float | None) -> None:
        self.session = session
        self.state = state
        self._lifetime = lifetime
        self._renew_at = 0.0
        # Commands whose end the model has not seen, and whether each has a terminal.
        self._jobs: dict[int, tuple[AsyncJob, bool]] = {}

    async def _locate_workspace(self) -> None:
        """Sets the root of the manifest. The path of the home depends on the session and its agent."""
        if self.state.is_root_in_home:
            # The SDK clears a workspace before it restores a snapshot, and a persistent home may have other files.
            suffix = f"-{self.state.session_id.hex[:12]}" if self.session.home else ""
            root = await self.session._expand(f"~/workspace{suffix}")
            self.state.manifest = self.state.manifest.model_copy(update={"root": root})

    async def _prepare_backend_workspace(self) -> None:
        await self._checked(["mkdir", "-p", "--", self.state.manifest.root])

    async def _shutdown_backend(self) -> None:
        await self.session.delete()

    async def running(self) -> bool:
        with contextlib.suppress(NotFound):
            await self.session.refresh()
            return self.session.state not in (*FINAL_STATES, "terminating")
        return False

    async def _renew(self) -> None:
        if self._lifetime is not None and time.monotonic() >= self._renew_at:
            try:
                await self.session.set_lifetime(self._lifetime)
                self._renew_at = time.monotonic() + self._lifetime / RENEWALS_PER_LIFETIME
            except RegentError as error:
                log.warning("failed to extend session %s; retrying at its next use: %s", self.session.name, error)

    async def _exec_internal(self, *command: str | Path, timeout: float | None = None) -> ExecResult:
        await self._renew()
        manifest, started = self.state.manifest, time.monotonic()
        try:
            env = await manifest.environment.resolve()
            result = await self.session.exec(list(map(str, command)), cwd=manifest.root, env=env, timeout=timeout)
        except RegentError as error:
            raise sdk_errors.ExecTransportError(command=command, cause=error, message=str(error)) from error
        if result.exit_code == TIMED_OUT and timeout and time.monotonic() - started >= timeout:
            raise sdk_errors.ExecTimeoutError(command=command, timeout_s=timeout)
        return ExecResult(stdout=result.stdout, stderr=result.stderr, exit_code=result.exit_code)

    def supports_pty(self) -> bool:
        """Lets the model return to slow commands. Otherwise the SDK kills them after their yield time."""
        return True

    async def pty_exec_start(
        self,
        *command: str | Path,
        timeout: float | None = None,
        shell: bool | list[str] = True,
        user: str | User | None = None,
        tty: bool = False,
        yield_time_s: float | None = None,
        max_output_tokens: int | None = None,
    ) -> PtyExecUpdate:
        if len(self._jobs) >= pty_types.PTY_PROCESSES_MAX:
            return _failure(f"too many open commands; finish one of {list(self._jobs)} with write_stdin")
        words, manifest = self._prepare_exec_command(*command, shell=shell, user=user), self.state.manifest
        env = await manifest.environment.resolve()
        try:
            job = await self.session.spawn(words, stdin=tty, tty=tty, cwd=manifest.root, env=env, timeout=timeout)
        except (ValueError, InvalidRequest, CommandFailed, OutcomeUnknown, StreamError) as error:
            return _failure(str(error))
        except RegentError as error:
            raise sdk_errors.ExecTransportError(command=command, cause=error, message=str(error)) from error
        number = pty_types.allocate_pty_process_id(set(self._jobs))
        self._jobs[number] = job, tty
        wait_ms = pty_types.clamp_pty_yield_time_ms(10_000 if yield_time_s is None else int(yield_time_s * 1000))
        return await self._update(number, job, wait_ms, max_output_tokens)

    async def pty_write_stdin(
        self, *, session_id: int, chars: str, yield_time_s: float | None = None, max_output_tokens: int | None = None
    ) -> PtyExecUpdate:
        job, tty = self._resolve_pty_session_entry(pty_processes=self._jobs, session_id=session_id)
        with contextlib.suppress(StreamError):  # the update reports how the command has ended
            if tty:
                await job.write(chars)
            elif chars == CTRL_C:
                await job.signal("INT")
            elif chars:
                raise RuntimeError("stdin is not available for this process")  # the SDK expects this text
        asked_ms = int((yield_time_s or 0) * 1000)
        wait_ms = pty_types.resolve_pty_write_yield_time_ms(yield_time_ms=asked_ms, input_empty=not chars)
        return await self._update(session_id, job, wait_ms, max_output_tokens)

    async def _update(self, number: int, job: AsyncJob, wait_ms: int, max_tokens: int | None) -> PtyExecUpdate:
        await self._renew()
        try:
            exit_code, notice = await job.wait(wait_ms / 1000), ""
        except StreamError as error:
            exit_code, notice = REGENT_FAILED, f"\nregent: {error}"
        if exit_code is not None:
            self._jobs.pop(number, None)
        if exit_code == CANNOT_START:
            # The workspace may have been deleted or moved, and no command starts without it.
            with contextlib.suppress(RegentError, sdk_errors.ExecNonZeroError):
                await self._locate_workspace()
                await self._prepare_backend_workspace()
        text, tokens = pty_types.truncate_text_by_tokens(await job.read() + notice, max_tokens or MAX_OUTPUT_TOKENS)
        return PtyExecUpdate(number if exit_code is None else None, text.encode(), exit_code, tokens)

    async def pty_terminate_all(self) -> None:
        jobs, self._jobs = self._jobs, {}
        await asyncio.gather(*(job.kill() for job, _ in jobs.values()))

    async def read(self, path: Path, *, user: str | User | None = None) -> io.IOBase:
        await self._renew()
        inside = await (self._check_read_with_exec(path, user=user) if user else self._validate_path_access(path))
        try:
            return io.BytesIO(await self.session.read_file(inside.as_posix()))
        except (RegentError, OSError) as error:
            if isinstance(error, NotFound) and error.code == "file_not_found":
                raise sdk_errors.WorkspaceReadNotFoundError(path=path, cause=error) from error
            raise sdk_errors.WorkspaceArchiveReadError(path=path, cause=error) from error

    async def write(self, path: Path, data: io.IOBase, *, user: str | User | None = None) -> None:
        inside, content = await self._validate_path_access(path, for_write=True), data.read()
        # Unlike `write_file`, a command can run as `user`.
        script = 'mkdir -p -- "${1%/*}/" && cat > "$1"'
        command = self._prepare_exec_command("sh", "-c", script, "sh", inside.as_posix(), shell=False, user=user)
        try:
            await self._checked(command, content)
        except (RegentError, sdk_errors.ExecNonZeroError) as error:
            raise sdk_errors.WorkspaceArchiveWriteError(path=path, cause=error) from error

    async def persist_workspace(self) -> io.IOBase:
        excluded = shlex.split(" ".join(shell_tar_exclude_args(self._persist_workspace_skip_relpaths())))
        return io.BytesIO(await self._checked(["tar", *excluded, "-C", self.state.manifest.root, "-cf", "-", "."]))

    async def hydrate_workspace(self, data: io.IOBase) -> None:
        await self._checked(["tar", "-C", self.state.manifest.root, "-xf", "-"], data.read())

    async def _checked(self, command: list[str], stdin: str | bytes | None = None) -> bytes:
        await self._renew()
        result = await self.session.exec(command, stdin=stdin, max_bytes=MAX_WORKSPACE_BYTES)
        if result.exit_code != 0:
            failed = ExecResult(stdout=b"", stderr=result.stderr, exit_code=result.exit_code)
            raise sdk_errors.ExecNonZeroError(failed, command=command)
        return result.stdout


def _failure(reason: str) -> PtyExecUpdate:
    """Reports an error that the model can handle. An exception would end the run."""
    return PtyExecUpdate(None, f"regent: {reason}".encode(), REGENT_FAILED, None)


class RegentSandboxClient(BaseSandboxClient[None]):
    """Gives each run a session of `template`, which needs `sh` and `tar`. `fields` are those of `sessions.create`."""

    backend_id = "regent"
    supports_default_options = True

    def __init__(self, client: AsyncClient, template: str, **fields: Any) -> None:
        self._client = client
        self._template = template
        self._lifetime = fields.setdefault("lifetime", None if "max_session_duration" in fields else LIFETIME)
        self._fields = fields

    async def create(
        self,
        *,
        snapshot: SnapshotSpec | SnapshotBase | None = None,
        manifest: Manifest | None = None,
        options: None = None,
    ) -> SandboxSession:
        manifest, key = manifest or Manifest(), uuid.uuid4()
        self._validate_manifest_for_create(manifest)
        stored = resolve_snapshot(snapshot, str(key))
        session = await self._create_session()
        state = RegentSandboxState(
            session_id=key, manifest=manifest, snapshot=stored, session_name=session.name, regent_id=session.id
        )
        # Sessions cannot create the SDK's default, /workspace, and only their home survives a restart.
        state.is_root_in_home = "root" not in manifest.model_fields_set
        return await self._sandbox_in_new(session, state)

    async def resume(self, state: SandboxSessionState) -> SandboxSession:
        """Continues in the same session if it still exists. Otherwise the SDK restores its snapshot in a new one."""
        if not isinstance(state, RegentSandboxState):
            raise TypeError(f"cannot resume a sandbox of type {state.type}")
        state.assert_path_grants_rebound()
        session = AsyncSession(
            self._client._transport, self._client._waiter, {"name": state.session_name, "id": state.regent_id}
        )
        sandbox = RegentSandboxSession(session, state, self._lifetime)
        if await sandbox.running():
            sandbox._set_start_state_preserved(True)
            return self._wrap_session(sandbox)
        session = await self._create_session()
        state.session_name, state.regent_id, state.workspace_root_ready = session.name, session.id, False
        return await self._sandbox_in_new(session, state)

    async def _create_session(self) -> AsyncSession:
        """Keeps runs from sharing the persistent home of a template, unless the caller asks for it."""
        fields = dict(self._fields)
        if all(fields.get(name) is None for name in ("home", "persistent_home", "persistentHome")):
            template = await self._client._transport.call("GET", route("templates", self._template))
            # Only set where it is needed, because it also keeps the home out of the trash.
            if template["manifest"]["spec"].get("persistentHome"):
                fields["persistent_home"] = False
        return await self._client.sessions.create(self._template, **fields)

    async def _sandbox_in_new(self, session: AsyncSession, state: RegentSandboxState) -> SandboxSession:
        sandbox = RegentSandboxSession(session, state, self._lifetime)
        try:
            await sandbox._locate_workspace()
        except BaseException:
            await session.delete()  # the SDK does not know it yet
            raise
        return self._wrap_session(sandbox)

    async def delete(self, session: SandboxSession) -> SandboxSession:
        await session._inner.shutdown()
        return session

    def deserialize_session_state(self, payload: dict[str, object]) -> SandboxSessionState:
        return self._deserialize_session_state_payload(payload, RegentSandboxState)
