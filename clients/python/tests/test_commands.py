"""Waiting for commands, against scripted nodes. Needs no cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from cluster import PATIENCE

from regent_client import AsyncClient, _commands, _transport, errors
from regent_client.records import CommandProgress

OPEN = {"commandId": "c", "status": "sent", "completedAt": None, "revision": 1}
COMPLETED = {**OPEN, "status": "completed", "completedAt": "now", "result": 7, "revision": 9}


@dataclass
class Request:
    line: str
    key: str | None
    body: Any


def problem(status: int, code: str) -> web.Response:
    return web.json_response({"code": code, "status": status}, status=status)


@contextlib.asynccontextmanager
async def serving(answer: Callable[[web.Request], Awaitable[web.Response]]) -> AsyncIterator[AsyncClient]:
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with (
        Server(application, handler_cancellation=True) as one,
        Server(application, handler_cancellation=True) as two,
        AsyncClient([f"127.0.0.1:{one.port}", f"127.0.0.1:{two.port}"], "token", timeout=PATIENCE) as client,
        asyncio.timeout(PATIENCE),
    ):
        yield client


@contextlib.asynccontextmanager
async def scripted(*answers: dict[str, Any] | web.Response | None) -> AsyncIterator[tuple[AsyncClient, list[Request]]]:
    """Gives one answer to each request. `None` stands for a frozen node."""
    requests: list[Request] = []

    async def answer(request: web.Request) -> web.Response:
        line = f"{request.method} {request.query_string}".strip()
        body = await request.json() if request.can_read_body else None
        requests.append(Request(line, request.headers.get("Idempotency-Key"), body))
        reply = answers[len(requests) - 1]
        if reply is None:
            await asyncio.Event().wait()
        return reply if isinstance(reply, web.Response) else web.json_response(reply)

    async with serving(answer) as client:
        yield client, requests
    assert len(requests) == len(answers)


async def test_send_is_one_request_with_only_the_fields_that_are_set() -> None:
    async with scripted(COMPLETED, COMPLETED) as (client, requests):
        assert await client.commands.send("a", "work") == 7
        assert await client.commands.send("a", "work", 0, expires_in=2, timeout=0.5, max_attempts=1) == 7
    assert [request.line for request in requests] == ["POST wait=5s"] * 2
    assert requests[0].body == {"action": "work"}
    limits = {"expiresIn": "2000ms", "timeout": "500ms", "maxAttempts": 1}
    assert requests[1].body == {"action": "work", "payload": 0, **limits}


@pytest.mark.parametrize("seconds", ["10s", -1, 0, float("inf"), float("nan")])
async def test_bad_duration_names_its_argument(seconds: Any) -> None:
    async with scripted() as (client, _):
        with pytest.raises(ValueError, match="timeout must be a positive number of seconds"):
            await client.commands.send("a", "work", timeout=seconds)


async def test_waiting_survives_a_frozen_node_and_an_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_commands, "WAIT_SECONDS", 0)
    monkeypatch.setattr(_commands, "ATTEMPT_TIMEOUT", 2)
    async with scripted(None, OPEN, problem(503, "no_leader"), OPEN, COMPLETED) as (client, requests):
        assert await client.commands.send("a", "work") == 7
    assert [request.line for request in requests] == ["POST wait=0s"] * 2 + ["GET wait=0s"] * 3
    assert requests[0].key and requests[0].key == requests[1].key


async def test_refused_wait_is_repeated_without_it() -> None:
    answers = problem(429, "busy"), OPEN, problem(400, "invalid_request"), OPEN, COMPLETED
    async with scripted(*answers) as (client, requests):
        assert await client.commands.send("a", "work") == 7
    assert [request.line for request in requests] == ["POST wait=5s", "POST", "GET wait=5s", "GET", "GET wait=5s"]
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
    assert [request.line for request in requests] == ["POST"] + [f"GET wait=5s&changedAfter={n}" for n in (1, 2, 3)]


async def test_many_sends_need_few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    # On a busy machine, attempts would time out, and open further connections.
    monkeypatch.setattr(_transport, "CONNECT_TIMEOUT", PATIENCE)
    monkeypatch.setattr(_commands, "ATTEMPT_TIMEOUT", PATIENCE)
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
    assert len(peers) <= _commands.MAX_WAITING_REQUESTS + _transport.MAX_SHORT_REQUESTS
