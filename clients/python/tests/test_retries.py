"""Retries behind one URL, against a scripted proxy."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import DefaultResolver, web
from aiohttp.test_utils import TestServer as Server

from regent_client import AsyncClient, AsyncSession, Client, Session, errors


@contextlib.asynccontextmanager
async def failing_with(codes: list[str]) -> AsyncIterator[str]:
    """Consumes one error code for each request, and then succeeds. An empty code is an error of the proxy itself."""

    async def answer(request: web.Request) -> web.StreamResponse:
        await request.read()
        if codes:
            code = codes.pop(0)
            return web.json_response({"code": code, "status": 503}, status=503) if code else web.Response(status=502)
        if "Upgrade" in request.headers:
            return web.WebSocketResponse()
        return web.json_response({"name": "s", "state": "running"}, headers={"X-Regent-Index": "1"})

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server:
        yield f"http://localhost:{server.port}"


async def test_refused_requests_of_each_kind_are_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    codes: list[str] = []
    refusals = ["no_quorum", "no_leader", "not_serving"]
    async with failing_with(codes) as url, AsyncClient(url, "token") as client:
        session = await client.sessions.get("s")
        monkeypatch.setattr(session, "refresh", AsyncMock())  # it would consume the refusals
        for call in (client.request("DELETE", "/leases/a"), session.logs(), session.upload(__file__, "/f")):
            codes += refusals
            await call
        codes += refusals
        await (await client._transport.websocket("/exec", "once", None)).close()
        codes += refusals
        async with client.events("session"):
            assert not codes


async def test_slow_dns_only_delays_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = DefaultResolver.resolve

    async def resolve_slowly(*args: Any, **options: Any) -> Any:
        await asyncio.sleep(2.5)
        return await resolve(*args, **options)

    async with failing_with([]) as url, AsyncClient(url, "token") as client:
        monkeypatch.setattr(DefaultResolver, "resolve", resolve_slowly)
        await client.request("DELETE", "/leases/a")
        await (await client._transport.websocket("/exec", "once", None)).close()


async def test_answer_of_a_node_outranks_later_errors() -> None:
    async with failing_with(["no_quorum"] + [""] * 100) as url, AsyncClient(url, "token", timeout=3) as client:
        with pytest.raises(errors.Unavailable, match="no_quorum"):
            await client.request("GET", "/sessions")


@pytest.mark.parametrize("knows_erase", [True, False])
async def test_with_block_deletes_on_nodes_of_both_versions(knows_erase: bool) -> None:
    accepted = []

    async def delete(request: web.Request) -> web.Response:
        if "erase" in request.query and not knows_erase:
            return web.json_response({"code": "invalid_request", "status": 400}, status=400)
        accepted.append(request.query_string)
        return web.json_response({})

    def use_blocking_session(url: str) -> None:
        with (
            Client(url, "token") as client,
            Session(AsyncSession(client._inner._transport, client._inner._waiter, record)) as session,
        ):
            session.delete()

    record = {"name": "s", "id": 7}
    application = web.Application()
    application.router.add_delete("/api/v1/sessions/s", delete)
    async with Server(application) as server, AsyncClient(url := f"127.0.0.1:{server.port}", "token") as client:
        async with AsyncSession(client._transport, client._waiter, record) as session:
            await session.delete()
        await asyncio.to_thread(use_blocking_session, url)
    assert accepted == ["id=7", "id=7&erase=true" if knows_erase else "id=7"] * 2
