"""Two nodes that give scripted answers to REST requests."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from cluster import PATIENCE

from regent_client import AsyncClient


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
        if isinstance(reply, web.Response):
            return reply
        assert reply is not None
        revision = reply.get("revision", 0)
        return web.json_response(reply, headers={"ETag": f'"{revision}"', "X-Regent-Index": str(revision)})

    async with serving(answer) as client:
        yield client, requests
    assert len(requests) == len(answers)
