"""Waiting for commands and rollouts, against scripted nodes. Needs no cluster."""

import asyncio
from typing import Any

import pytest
from aiohttp import web
from cluster import PATIENCE
from scripted_api import problem, scripted, serving

from regent_client import _rollouts, _transport, _waiting, errors
from regent_client.records import CommandProgress, RolloutCounts

OPEN = {"commandId": "c", "status": "sent", "completedAt": None, "revision": 1}
COMPLETED = {**OPEN, "status": "completed", "completedAt": "now", "result": 7, "revision": 9}


async def test_send_is_one_request_with_only_the_fields_that_are_set() -> None:
    async with scripted(COMPLETED, COMPLETED) as (client, requests):
        assert await client.commands.send("a", "work") == 7
        assert await client.commands.send("a", "work", 0, expires_in=2, timeout=0.5, max_attempts=1) == 7
    assert [request.line for request in requests] == ["POST wait=5000ms"] * 2
    assert requests[0].body == {"action": "work"}
    limits = {"expiresIn": "2000ms", "timeout": "500ms", "maxAttempts": 1}
    assert requests[1].body == {"action": "work", "payload": 0, **limits}


@pytest.mark.parametrize("seconds", ["10s", -1, 0, float("inf"), float("nan")])
async def test_bad_duration_names_its_argument(seconds: Any) -> None:
    async with scripted() as (client, _):
        with pytest.raises(ValueError, match="timeout must be a positive number of seconds"):
            await client.commands.send("a", "work", timeout=seconds)


async def test_waiting_survives_a_frozen_node_and_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_waiting, "WAIT_SECONDS", 0)
    monkeypatch.setattr(_waiting, "ATTEMPT_TIMEOUT", 2)
    async with scripted(None, OPEN, problem(503, "no_leader"), OPEN, COMPLETED) as (client, requests):
        assert await client.commands.send("a", "work") == 7
    assert [request.line for request in requests] == ["POST wait=0ms"] * 2 + ["GET wait=0ms"] * 3
    assert requests[0].key and requests[0].key == requests[1].key


async def test_refused_wait_is_repeated_without_it() -> None:
    answers = problem(429, "busy"), OPEN, problem(400, "invalid_request"), OPEN, COMPLETED
    async with scripted(*answers) as (client, requests):
        assert await client.commands.send("a", "work") == 7
    assert [request.line for request in requests] == [
        "POST wait=5000ms",
        "POST",
        "GET wait=5000ms",
        "GET",
        "GET wait=5000ms",
    ]
    assert requests[0].key == requests[1].key


async def test_refused_command_raises() -> None:
    async with scripted(problem(429, "busy"), problem(429, "busy")) as (client, _):
        with pytest.raises(errors.Busy):
            await client.commands.send("a", "work")


async def test_error_of_a_wait_names_the_command() -> None:
    async with scripted(OPEN, problem(401, "unauthenticated")) as (client, _):
        with pytest.raises(errors.Unauthenticated, match="command c was created"):
            await client.commands.send("a", "work")


async def test_each_progress_is_reported_once() -> None:
    first, second = ({"message": message, "percent": None, "at": "now"} for message in ("first", "second"))
    changes = [{**OPEN, "revision": revision, "progress": first} for revision in (2, 3)]
    seen: list[CommandProgress] = []
    async with scripted(OPEN, *changes, {**COMPLETED, "progress": second}) as (client, requests):
        assert await client.commands.send("a", "work", on_progress=seen.append) == 7
    assert [progress["message"] for progress in seen] == ["first", "second"]
    assert [request.line for request in requests] == ["POST"] + [f"GET wait=5000ms&changedAfter={n}" for n in (1, 2, 3)]


async def test_many_sends_need_few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine, attempts would time out, and open further connections.
    monkeypatch.setattr(_transport, "CONNECT_TIMEOUT", PATIENCE)
    monkeypatch.setattr(_waiting, "ATTEMPT_TIMEOUT", PATIENCE)
    sends, keys, peers, all_created = 500, set(), set(), asyncio.Event()

    async def answer(request: web.Request) -> web.Response:
        peers.add(request.protocol)
        if request.method == "POST":
            keys.add(request.headers["Idempotency-Key"])
        if len(keys) == sends:
            all_created.set()
        if "wait" in request.query:
            await all_created.wait()
        return web.json_response(COMPLETED if all_created.is_set() else OPEN)

    async with serving(answer) as client:
        assert await asyncio.gather(*(client.commands.send("a", "work") for _ in range(sends))) == [7] * sends
    assert len(peers) <= _waiting.MAX_WAITING_REQUESTS + _transport.MAX_SHORT_REQUESTS


def rollout(status: str, revision: int, **counts: int) -> dict[str, Any]:
    zero = dict.fromkeys(("waiting", "unavailable", "running", "completed", "failed", "skipped"), 0)
    counts = {"total": 2, **zero, **counts}
    return {"name": "r", "status": status, "revision": revision, "expiresAt": "tomorrow", "counts": counts}


async def test_rollout_is_one_request_with_only_the_fields_that_are_set() -> None:
    running, completed = rollout("running", 1, running=2), rollout("completed", 2, completed=2)
    async with scripted(running, completed) as (client, requests):
        assert await client.rollouts.start("work", region="eu") == running
        assert await client.rollouts.start("work", 0, labels={"a": "b"}, max_failures=0, wait=True) == completed
    assert [request.line for request in requests] == ["POST", "POST wait=5000ms"]
    assert requests[0].body == {"action": "work", "region": "eu"}
    assert requests[1].body == {"action": "work", "payload": 0, "labels": {"a": "b"}, "maxFailures": 0}


async def test_halted_rollout_raises_after_its_last_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_waiting, "WAIT_SECONDS", 0)
    monkeypatch.setattr(_waiting, "ATTEMPT_TIMEOUT", 2)
    halted, settled = rollout("halted", 2, running=1, failed=1), rollout("halted", 3, completed=1, failed=1)
    async with scripted(None, halted, problem(503, "no_leader"), settled) as (client, requests):
        with pytest.raises(errors.RolloutFailed, match="r has halted: of 2 agents, 1 completed, 1 failed") as failure:
            await client.rollouts.start("work", region="eu", wait=True)
    assert failure.value.record == settled
    assert [request.line for request in requests] == ["POST wait=0ms"] * 2 + ["GET wait=0ms"] * 2
    assert requests[0].key and requests[0].key == requests[1].key


async def test_rollout_reports_counts_and_unavailable_agents(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_rollouts, "CHANGE_INTERVAL", 4)
    stalled = [rollout("running", revision, completed=1, waiting=1, unavailable=1) for revision in (1, 2)]
    seen: list[RolloutCounts] = []
    async with scripted(*stalled, rollout("completed", 3, completed=2)) as (client, requests):
        await client.rollouts.wait("r", on_progress=seen.append)
    assert [counts["completed"] for counts in seen] == [1, 2]
    # After a quick change, the next request waits only for the end.
    assert [request.line for request in requests] == ["GET", "GET wait=5000ms&changedAfter=1", "GET wait=4000ms"]
    assert caplog.messages == ["rollout r waits until tomorrow for 1 agents that are offline or cordoned"]


async def test_session_is_read_again_only_after_a_change() -> None:
    def session(state: str, revision: int) -> dict[str, Any]:
        return {"name": "s", "id": 1, "state": state, "revision": revision}

    answers = session("running", 4), session("running", 4), session("terminating", 7), session("terminated", 9)
    async with scripted(*answers) as (client, requests):
        await (await client.sessions.get("s")).wait("terminated")
    assert [request.line for request in requests[2:]] == [f"GET wait=5000ms&changedAfter={n}" for n in (4, 7)]


async def test_list_follows_its_cursor() -> None:
    async with scripted({"agents": [1], "nextCursor": "n"}, {"agents": [2]}) as (client, requests):
        assert len(await client.agents.list(labels={"a": "b", "c": "d"}, region="eu")) == 2
    assert [request.line.partition("region")[2] for request in requests] == [
        "=eu&limit=1000",
        "=eu&limit=1000&cursor=n",
    ]
