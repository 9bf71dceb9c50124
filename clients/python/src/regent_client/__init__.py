"""Client of Regent: leader election, and sessions with their programs, files, logs and ports."""

from . import errors, records
from ._blocking import Client, Connection, Homes, Job, Leadership, Process, Session, Sessions
from ._client import AsyncClient
from ._events import Event
from ._files import FileInfo
from ._homes import AsyncHomes
from ._jobs import AsyncJob
from ._leadership import AsyncLeadership
from ._ports import AsyncConnection
from ._process import AsyncProcess, ExecResult, Output
from ._sessions import AsyncSession, AsyncSessions
from .errors import ApiError, RegentError

__all__ = [
    "ApiError",
    "AsyncClient",
    "AsyncConnection",
    "AsyncHomes",
    "AsyncJob",
    "AsyncLeadership",
    "AsyncProcess",
    "AsyncSession",
    "AsyncSessions",
    "Client",
    "Connection",
    "Event",
    "ExecResult",
    "FileInfo",
    "Homes",
    "Job",
    "Leadership",
    "Output",
    "Process",
    "RegentError",
    "Session",
    "Sessions",
    "errors",
    "records",
]
