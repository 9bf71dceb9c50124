"""Sandbox for LangChain's Deep Agents. Requires the extra `deepagents`."""

from deepagents.backends import CompositeBackend
from deepagents.backends.protocol import (
    ExecuteResponse,
    FileDownloadResponse,
    FileUploadResponse,
    SandboxBackendProtocol,
)
from deepagents.backends.sandbox import BaseSandbox

from . import RegentError, Session
from ._process import REGENT_FAILED
from .errors import Forbidden, InvalidRequest, NotFound, OutcomeUnknown, StreamError

# The command arrives on standard input, because a URL limits its size.
SHELL = ["sh", "-c", 'eval "$(cat)" 2>&1']


class RegentSandbox(CompositeBackend, SandboxBackendProtocol):
    """Runs the commands of an agent in a session, which needs `sh` and `python3`. The caller deletes the session."""

    def __init__(self, session: Session, *, timeout: int = 1800, max_output_bytes: int = 4 << 20) -> None:
        # Deep Agents moves large results and old messages into files. Only a composite backend can choose their folder,
        # and sessions cannot write to the default, `/`.
        self._shell = _Shell(session, timeout, max_output_bytes)
        super().__init__(self._shell, routes={}, artifacts_root=f"/tmp/deepagents-{session.id}")

    @property
    def id(self) -> str:
        return self._shell.id


class _Shell(BaseSandbox):
    def __init__(self, session: Session, timeout: int, max_output_bytes: int) -> None:
        self._session = session
        self._timeout = timeout
        self._max_output_bytes = max_output_bytes

    @property
    def id(self) -> str:
        return self._session.name

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        limit = self._timeout if timeout is None else timeout
        output, truncated = bytearray(), False
        try:
            with self._session.exec_stream(SHELL, stdin=True, timeout=limit or None) as process:
                process.write(command.encode())
                process.write_eof()
                for _, data in process:
                    room = self._max_output_bytes - len(output)
                    output += data[:room]
                    truncated |= len(data) > room
        except (OutcomeUnknown, StreamError) as error:  # an exception would end the run
            return ExecuteResponse(f"{output.decode(errors='replace')}\nregent: {error}", REGENT_FAILED, truncated)
        return ExecuteResponse(output.decode(errors="replace"), process.exit_code, truncated)

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        responses = [FileUploadResponse(path) for path, _ in files]
        for response, (path, content) in zip(responses, files, strict=True):
            try:
                self._session.write_file(_absolute(path), content)
            except (RegentError, OSError, ValueError) as error:
                response.error = _error_code(error)
        return responses

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        responses = [FileDownloadResponse(path) for path in paths]
        for response in responses:
            try:
                response.content = self._session.read_file(_absolute(response.path))
            except (RegentError, OSError, ValueError) as error:
                response.error = _error_code(error)
        return responses


def _absolute(path: str) -> str:
    if not path.startswith("/"):
        raise ValueError(f"{path!r} is not absolute")
    return path


def _error_code(error: Exception) -> str:
    match error:
        case NotFound(code="file_not_found"):
            return "file_not_found"
        case Forbidden():
            return "permission_denied"
        case IsADirectoryError():
            return "is_directory"
        case ValueError() | InvalidRequest():
            return "invalid_path"
    return str(error)
