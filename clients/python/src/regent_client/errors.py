"""Exceptions. An error code without a class of its own gets the class of its HTTP status."""

import json
from collections.abc import Mapping
from typing import Any

from .records import CommandRecord, RolloutRecord


class RegentError(Exception):
    """Base of all exceptions of this package."""


class ConfigError(RegentError):
    """A URL, a TLS file, the stored login, a join token or the data folder of an agent is unusable."""


class Unreachable(RegentError):
    """No node answered. The request was not applied, or it only reads."""


class SaveFailed(RegentError):
    """An agent could not save or restore a home, or a save lacks files."""


class StreamError(RegentError):
    """A connection to a session broke, or delivered more than its limit."""


class UnsafeArchive(RegentError):
    """A session sent files that cannot be stored safely. Nothing was stored."""


class SessionEnded(RegentError):
    """A session ended while the caller waited for another state."""


class CommandFailed(RegentError):
    """A program ended with an exit code other than 0. The message has the end of its output."""

    def __init__(self, exit_code: int, stdout: str, stderr: str) -> None:
        super().__init__(exit_code, stdout, stderr)
        self.exit_code, self.stdout, self.stderr = exit_code, stdout, stderr

    def __str__(self) -> str:
        return f"the command exited with code {self.exit_code}\n{(self.stderr or self.stdout)[-2000:]}".strip()


class ActionFailed(RegentError):
    """A command for an agent has failed, has expired or was cancelled. `record["error"]` has the reason."""

    def __init__(self, record: CommandRecord) -> None:
        super().__init__(record)
        self.record = record

    def __str__(self) -> str:
        return self.record["error"] or f"the command is {self.record['status']}"


class ResultRemoved(RegentError):
    """A command has completed, but its result was too large, or was removed to free memory."""

    def __init__(self, record: CommandRecord) -> None:
        super().__init__(record)
        self.record = record

    def __str__(self) -> str:
        why = self.record["error"] or "its result was removed to free memory"
        return f"command {self.record['commandId']} has completed, but {why}"


class RolloutFailed(RegentError):
    """A rollout has halted, has failed or was cancelled. `rollouts.agents` has the error of each agent."""

    def __init__(self, record: RolloutRecord) -> None:
        super().__init__(record)
        self.record = record

    def __str__(self) -> str:
        status, counts = self.record["status"], self.record["counts"]
        outcome = "was cancelled" if status == "cancelled" else f"has {status}"
        return (
            f"rollout {self.record['name']} {outcome}: of {counts['total']} agents, "
            f"{counts['completed']} completed, {counts['failed']} failed, and {counts['waiting']} had no turn"
        )


class ApiError(RegentError):
    """The cluster rejected a request. `problem` is its whole answer (RFC 9457)."""

    def __init__(self, problem: Mapping[str, Any]) -> None:
        super().__init__(problem)
        self.problem = problem
        self.code: str = problem.get("code", "")
        self.status: int = problem.get("status", 0)
        self.detail: str = problem.get("detail", "")

    def __str__(self) -> str:
        return f"{self.detail} ({self.code or self.status})"


class InvalidRequest(ApiError):
    """400. `problem["fields"]` lists the invalid fields."""


class Unauthenticated(ApiError):
    """401: the token is missing, expired or revoked."""

    def __str__(self) -> str:
        return f"{super().__str__()}; pass a token, set REGENT_TOKEN, or run `regent login`"


class Forbidden(ApiError):
    """403."""


class QuotaExceeded(Forbidden):
    """The request would exceed the quota of the user."""


class NotFound(ApiError):
    """404. `code` names the missing thing, such as `session_not_found` or `file_not_found`."""


class Conflict(ApiError):
    """409."""


class WrongState(Conflict):
    """The state of the session, command or rollout does not allow the request."""


class SessionExists(Conflict):
    """Another session has this name: a live one, or an ended one with files of another owner or template."""


class HomeInUse(Conflict):
    """A live session uses the persistent home."""


class LeaseHeld(Conflict):
    """Another candidate leads: `problem["holder"]`."""


class LeaseLost(Conflict):
    """The fencing token is no longer current."""


class Gone(ApiError):
    """410: the requested events are no longer available."""


class Busy(ApiError):
    """429: a limit is reached; try again later."""


class PortUnreachable(ApiError):
    """No program of the session listens on the port."""


class Unavailable(ApiError):
    """503: the request was not applied."""


class NoAgentsAvailable(Unavailable):
    """No agent can run the session now."""


class OutcomeUnknown(ApiError):
    """The request may have been applied."""


_CLASSES: dict[str | int, type[ApiError]] = {
    400: InvalidRequest,
    401: Unauthenticated,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    410: Gone,
    429: Busy,
    503: Unavailable,
    504: OutcomeUnknown,
    "quota_exceeded": QuotaExceeded,
    "wrong_state": WrongState,
    "session_exists": SessionExists,
    "home_in_use": HomeInUse,
    "lease_held": LeaseHeld,
    "lease_lost": LeaseLost,
    "port_unreachable": PortUnreachable,
    "no_agents_available": NoAgentsAvailable,
}


def _from_response(node: str, status: int, body: bytes) -> ApiError:
    try:
        problem = json.loads(body)
        return _CLASSES.get(problem["code"], _CLASSES.get(status, ApiError))(problem)
    except (ValueError, KeyError, TypeError):
        # The answer of a proxy says nothing about the records of the cluster.
        return ApiError({"status": status, "detail": f"unexpected response from {node}: {body[:200]!r}"})


def _outcome_unknown(detail: str) -> OutcomeUnknown:
    return OutcomeUnknown({"code": "outcome_unknown", "status": 504, "detail": detail})
