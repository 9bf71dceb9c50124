"""Compares the records of commands with the diary that their handlers have written.

`violations` lists each claim that the two contradict. `occurrences` counts the situations that give the claims their
meaning, so that a run in which nothing happened does not pass.
"""

import collections
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from regent_client.records import CommandRecord

DEFAULT_MAX_ATTEMPTS = 3
MAY_HAVE_RUN = "may have run"


@dataclass
class Run:
    """One call of a handler."""

    id: str
    number: int
    pid: int
    token: int
    attempt: int
    # "returned", "raised" or "gave_up". None if the process has ended first.
    outcome: str | None = None


@dataclass
class Sent:
    """A command. `number` is its position in the order of sending."""

    number: int
    record: CommandRecord
    max_attempts: int | None
    has_timeout: bool
    has_expiry: bool
    # Answer to its cancel: "ended" immediately, stop "requested", or "refused".
    cancel: str | None
    runs: list[Run] = field(default_factory=list)

    @property
    def outcomes(self) -> list[str | None]:
        return [run.outcome for run in self.runs]


class History:
    def __init__(self, diary: list[dict[str, Any]], commands: list[Sent], stopped_tokens: list[int]) -> None:
        self.commands = commands
        # Tokens of the leaders that were stopped in order.
        self.stopped_tokens = stopped_tokens
        self.runs: list[Run] = []
        self.overlaps: list[tuple[Run, Run]] = []
        running: dict[int, Run] = {}
        for entry in diary:
            if entry["event"] == "start":
                run = Run(entry["id"], entry["number"], entry["pid"], entry["token"], entry["attempt"])
                if run.pid in running:
                    self.overlaps.append((running[run.pid], run))
                running[run.pid] = run
                self.runs.append(run)
            elif entry["event"] == "end" and entry["pid"] in running:
                running.pop(entry["pid"]).outcome = entry["outcome"]
        # A frozen leader can write its start after its successor, so the order is that of the fencing tokens.
        self.runs.sort(key=lambda run: run.token)
        for run in self.runs:
            commands[run.number].runs.append(run)

    def violations(self) -> Iterator[str]:
        for first, second in self.overlaps:
            yield f"a process ran two handlers at a time: {first}, {second}"
        for command in self.commands:
            for violation in itertools.chain(_check_status(command), _check_attempts(command)):
                yield f"{violation}: {command}"
        yield from self._check_order()
        yield from self._check_orderly_stops()

    def _check_order(self) -> Iterator[str]:
        for first, second in itertools.pairwise(self.runs):
            if (first.number, first.token) >= (second.number, second.token):
                yield f"a command started out of order, or twice under one lease: {first}, {second}"
            if first.token == second.token and first.pid != second.pid:
                yield f"two processes have one token: {first}, {second}"

    def _check_orderly_stops(self) -> Iterator[str]:
        for token in self.stopped_tokens:
            for run in (run for run in self.runs if run.token == token):
                command = self.commands[run.number]
                if command.runs[-1] is not run or run.outcome is None:
                    yield f"an orderly stop has cut off or repeated a command: {command}"
                elif run.attempt != command.record["attempts"]:
                    yield f"an orderly stop has lost an outcome: {command}"
            successor = next((run for run in self.runs if run.token > token), None)
            if successor and successor.attempt != 1:
                yield f"an orderly stop has spent an attempt of {successor}"
        for command in self.commands:
            # The last hand-out of a command that never started can have gone to the leader that then stopped.
            is_lost = not command.runs and command.record["status"] == "failed"
            if is_lost and self._token_before(command.number) in self.stopped_tokens:
                yield f"an orderly stop has failed a command that it had not started: {command}"

    def _token_before(self, number: int) -> int:
        return max((run.token for run in self.runs if run.number < number), default=0)

    def occurrences(self) -> dict[str, int]:
        counts = collections.Counter[str]()
        for command in self.commands:
            counts.update({name: int(has_happened) for name, has_happened in _situations(command).items()})
        return dict(counts)


def _check_status(command: Sent) -> Iterator[str]:
    record, outcomes = command.record, command.outcomes
    status = record["status"]
    if status in ("cancelled", "expired"):
        if "returned" in outcomes:
            yield f"a command is {status}, but ran to its end"
        if outcomes and outcomes[-1] is None:
            yield f"a command is {status}, but its handler neither gave up nor raised"
        if not (command.has_expiry if status == "expired" else command.cancel):
            yield f"a command is {status} without a cause"
    elif status == "completed":
        reported = [run.outcome for run in command.runs if run.token == record["result"]["token"]]
        if reported != ["returned"]:
            yield "a command is completed, but the run of its result did not return, or gave up"
    elif status == "failed":
        has_raised = "raised" in outcomes
        has_timed_out = command.has_timeout and _stop_cause(record) == "timeout" and "returned" not in outcomes
        may_have_run = MAY_HAVE_RUN in (record["error"] or "")
        if not (has_raised or has_timed_out or may_have_run):
            yield "a command has failed without a cause, or hides that it may have run"
        is_exhausted = record["attempts"] == (command.max_attempts or DEFAULT_MAX_ATTEMPTS)
        if may_have_run and not (
            is_exhausted or has_raised or command.cancel or command.has_expiry or command.has_timeout
        ):
            yield "a command was given up with attempts left"
    else:
        yield "a command has an unknown status"
    if command.cancel == "ended" and status == "completed":
        yield "a command has completed after its cancel had ended it"


def _check_attempts(command: Sent) -> Iterator[str]:
    attempts = [run.attempt for run in command.runs]
    limit = command.max_attempts or DEFAULT_MAX_ATTEMPTS
    if len(attempts) > limit or command.record["attempts"] > limit:
        yield "a command has more attempts than maxAttempts"
    if attempts != sorted(set(attempts)) or max(attempts, default=0) > command.record["attempts"]:
        yield "the record does not count each start"
    if any(run.id != command.record["commandId"] for run in command.runs):
        yield "a command was created twice"


def _stop_cause(record: CommandRecord) -> str | None:
    request = record.get("stopRequested")
    return request["cause"] if request else None


def _situations(command: Sent) -> dict[str, bool]:
    record, outcomes = command.record, command.outcomes
    status, starts = record["status"], len(command.runs)
    is_lost = status == "failed" and MAY_HAVE_RUN in (record["error"] or "")
    return {
        "completed": status == "completed",
        "completed after a request to stop": status == "completed" and command.cancel == "requested",
        "completed after another start": status == "completed" and starts > 1,
        "completed after giving up": status == "completed" and "gave_up" in outcomes,
        "completed from memory": status == "completed" and starts == 1 and record["attempts"] > command.runs[0].attempt,
        "cancelled before its start": status == "cancelled" and starts == 0,
        "cancelled in its handler": status == "cancelled" and "gave_up" in outcomes,
        "expired": status == "expired",
        "timed out": status == "failed" and command.has_timeout and "gave_up" in outcomes,
        "raised": status == "failed" and "raised" in outcomes,
        "lost after its only attempt": is_lost and command.max_attempts == 1 and starts == 1,
        "lost after several attempts": is_lost and starts > 1,
    }
