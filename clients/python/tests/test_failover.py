"""Lost nodes, lost responses, and clusters of a newer version."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from cluster import Cluster, proxy_to

from regent_client import AsyncClient, Session, _sessions, errors

REFUSING = "http://127.0.0.1:1"


async def test_create_with_a_lost_response_happens_once(cluster: Cluster) -> None:
    async with proxy_to(cluster.urls[0], "responses") as lossy:
        client = AsyncClient([REFUSING, lossy.url, *cluster.urls], cluster.token)
        async with await client.sessions.create("workspace", tags=["once"]):
            assert len(await client.sessions.list(tag="once")) == 1
        with pytest.raises(errors.OutcomeUnknown):
            await AsyncClient(lossy.url, cluster.token, timeout=1).sessions.create("missing")
    with pytest.raises(errors.Unreachable, match=r"127\.0\.0\.1:1"):
        await AsyncClient(REFUSING, cluster.token).sessions.create("workspace")


async def test_exec_with_a_lost_response_is_not_repeated(
    cluster: Cluster, session: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_sessions.AsyncSession, "refresh", AsyncMock())  # it would avoid the lossy node
    async with proxy_to(cluster.urls[0]) as lossy:
        remote = await AsyncClient([lossy.url, *cluster.urls], cluster.token).sessions.get(session.name)
        remote._transport.preferred, lossy.loses = 0, "responses"
        with pytest.raises(errors.OutcomeUnknown):
            await remote.exec(["true"])
        assert len(lossy.writers) == 4, "one connection for the read and one for the program"
        assert (await remote.exec(["true"])).exit_code == 0


async def test_delete_with_a_lost_response_is_not_repeated(cluster: Cluster) -> None:
    async with proxy_to(cluster.urls[0], "responses") as lossy:
        with pytest.raises(errors.OutcomeUnknown):
            await AsyncClient([lossy.url, *cluster.urls], cluster.token).request("DELETE", "/leases/a?now=true")


async def test_broken_connection_is_not_an_exit_code(cluster: Cluster, session: Session) -> None:
    async with proxy_to(cluster.urls[0]) as proxy:
        remote = await AsyncClient(proxy.url, cluster.token).sessions.get(session.name)
        async with remote.exec_stream(["sleep", "600"]) as process:
            proxy.cut()
            with pytest.raises(errors.StreamError):
                await anext(process)


async def test_events_and_logs_continue_on_another_node(cluster: Cluster) -> None:
    direct = AsyncClient(cluster.urls, cluster.token)
    script = "for i in 1 2 3; do echo $i; until [ -e $i ]; do sleep 0.05; done; done"
    async with proxy_to(cluster.urls[0]) as first, proxy_to(cluster.urls[1]) as second:
        client = AsyncClient([first.url, second.url], cluster.token)
        async with client.events("session") as events, direct.events("session") as expected:
            first.cut()
            session = await direct.sessions.create("shell", args=[script])
            text = b""
            async for piece in (await client.sessions.get(session.name)).follow_logs():
                text += piece
                first.cut()
                second.cut()
                if text.endswith(b"\n"):
                    await session.write_file(text.split()[-1].decode(), b"")
            assert text == b"1\n2\n3\n"
            async for event in expected:
                if event.subject == session.name:
                    assert event == await anext(other async for other in events if other.subject == session.name)
                    first.cut()
                    second.cut()
                    if event.kind == "session.terminated":
                        break


async def test_calls_and_leases_survive_a_frozen_node(cluster: Cluster, session: Session) -> None:
    client = AsyncClient(cluster.urls, cluster.token, timeout=60)
    async with client.lead("frozen", ttl=20) as leadership:
        node = cluster.nodes[client._transport.preferred]["pid"]
        other = AsyncClient(cluster.urls, cluster.token, timeout=60)
        other._transport.preferred = client._transport.preferred
        os.kill(node, signal.SIGSTOP)
        try:
            before = leadership._guard.valid_until
            assert (await other.sessions.get(session.name)).name == session.name
            while leadership._guard.valid_until == before:
                assert not await leadership.wait_invalid(0.05)
        finally:
            os.kill(node, signal.SIGCONT)


@pytest.fixture
async def newer_cluster() -> AsyncIterator[str]:
    states = iter(["migrating", "migrating", "running"])

    async def answer(request: web.Request) -> web.Response:
        match request.path.removeprefix("/api/v1/"):
            case "sessions" | "sessions/s":
                return web.json_response({"name": "s", "state": next(states), "new": {}})
            case "redirect":
                raise web.HTTPFound("/api/v1/sessions/s")
            case "page":
                return web.Response(text="<html>")
        return web.json_response({"code": "new_code", "status": 409, "detail": "new", "new": 1}, status=409)

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server:
        yield str(server.make_url(""))


async def test_new_states_fields_and_codes_are_tolerated(newer_cluster: str) -> None:
    client = AsyncClient(newer_cluster, "token")
    assert dict((await client.sessions.create("any")).record) == {"name": "s", "state": "running", "new": {}}
    with pytest.raises(errors.Conflict, match="new_code"):
        await client.sessions.get("other")
    for path in ("redirect", "page"):
        with pytest.raises(errors.ApiError, match="unexpected response"):
            await client.request("GET", path)


async def test_overloaded_cluster_is_asked_again_after_its_delay() -> None:
    busy = {"code": "busy", "status": 429}
    answers = [(429, {**busy, "retryAfterMs": 300}), (200, {}), (504, {"code": "outcome_unknown", "status": 504})]
    answers.append((429, busy))
    times = []

    async def answer(_: web.Request) -> web.Response:
        times.append(time.monotonic())
        status, body = answers.pop(0)
        return web.json_response(body, status=status)

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server, AsyncClient([str(server.make_url(""))] * 2, "token") as client:
        await client.request("POST", "any")
        assert times[1] - times[0] >= 0.3
        with pytest.raises(errors.OutcomeUnknown):
            await client.request("POST", "any")


async def test_failed_wait_deletes_the_session_and_stalled_copies_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_sessions, "COPY_SILENCE_TIMEOUT", 0.1)
    requests, finished = [], asyncio.Event()

    async def answer(request: web.Request) -> web.StreamResponse:
        requests.append(call := f"{request.method} {request.path.removeprefix('/api/v1/')}")
        if call == "GET sessions/new":
            return web.json_response({"code": "busy", "status": 429}, status=429)
        if not call.endswith("files"):
            return web.json_response({"name": "new" if request.method == "POST" else "old", "state": "pending"})
        response = web.StreamResponse()
        if request.method == "GET":
            await response.prepare(request)
        await finished.wait()
        return response

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server, AsyncClient(str(server.make_url("")), "token") as client:
        with pytest.raises(errors.Busy):
            await client.sessions.create("any")
        assert requests[-1] == "DELETE sessions/new"
        with pytest.raises(errors.Busy):
            await client.sessions.create("any", name="new")
        assert requests[-1] != "DELETE sessions/new", "it may have taken over the files of an ended session"
        await client.request("GET", "/a b/ü%2F?c=d e")
        assert requests[-1] == "GET a b/ü/"
        session = await client.sessions.get("old")
        for copy in (session.read_file("f"), session.download("f", tmp_path / "f"), session.write_file("f", b"")):
            with pytest.raises(errors.StreamError, match="no progress"):
                await copy
        finished.set()


def test_client_works_in_one_event_loop_after_another(cluster: Cluster) -> None:
    client = AsyncClient(cluster.urls, cluster.token)
    for _ in range(2):
        assert asyncio.run(client.request("GET", "/cluster"))["members"]
