"""Client of Regent: leader election, agents of your own, rollouts, and sessions with their programs and files."""

from . import errors, records
from ._agent import AsyncAgent
from ._agents import AsyncAgents
from ._blocking import (
    Agent,
    Agents,
    Client,
    Command,
    Commands,
    Connection,
    Homes,
    Job,
    Leadership,
    Process,
    Rollouts,
    Secrets,
    Session,
    Sessions,
)
from ._client import AsyncClient
from ._commands import AsyncCommands
from ._events import Event
from ._files import FileInfo
from ._handlers import AsyncCommand
from ._homes import AsyncHomes
from ._jobs import AsyncJob
from ._leadership import AsyncLeadership
from ._ports import AsyncConnection
from ._process import AsyncProcess, ExecResult, Output
from ._rollouts import AsyncRollouts
from ._secrets import AsyncSecrets
from ._sessions import AsyncSession, AsyncSessions
from .errors import ApiError, RegentError

__all__ = [
    "Agent",
    "Agents",
    "ApiError",
    "AsyncAgent",
    "AsyncAgents",
    "AsyncClient",
    "AsyncCommand",
    "AsyncCommands",
    "AsyncConnection",
    "AsyncHomes",
    "AsyncJob",
    "AsyncLeadership",
    "AsyncProcess",
    "AsyncRollouts",
    "AsyncSecrets",
    "AsyncSession",
    "AsyncSessions",
    "Client",
    "Command",
    "Commands",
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
    "Rollouts",
    "Secrets",
    "Session",
    "Sessions",
    "errors",
    "records",
]
