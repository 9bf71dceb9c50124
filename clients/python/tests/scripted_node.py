"""The scripted node of clients/vectors/agent.json. The README there describes its behaviour."""

import asyncio
import contextlib
import functools
import json
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import WSMsgType, web

CLUSTER_ID = "00000000000000aa"
OTHER_CLUSTER_ID = "00000000000000bb"


class Link:
    """A connection of the agent."""

    def __init__(self, node: str, websocket: web.WebSocketResponse) -> None:
        self.node = node
        self.websocket = websocket
        self.frames = asyncio.Queue[dict[str, Any]]()
        self.held_keepalives: list[dict[str, Any]] = []
        self.keepalive = asyncio.Event()
        self.pong = asyncio.Event()
        self.closed = asyncio.Event()

    async def send(self, kind: str, payload: dict[str, Any]) -> None:
        await self.websocket.send_json({"type": kind, "payload": payload})


class ScriptedNode:
    def __init__(self, ttl_ms: int) -> None:
        self.ttl_ms = ttl_ms
        self.urls: dict[str, str] = {}
        self.links = asyncio.Queue[Link]()
        self.renews = True
        self.refuses = False
        self.silent_was_asked = asyncio.Event()
        # Requests that the agent must never make.
        self.violations: list[str] = []

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            for name in ("given", "member", "stranger", "silent"):
                runner = web.ServerRunner(web.Server(functools.partial(self._serve, name), handler_cancellation=True))
                await runner.setup()
                stack.push_async_callback(runner.cleanup)
                await web.TCPSite(runner, "127.0.0.1", 0).start()
                self.urls[name] = f"http://127.0.0.1:{runner.addresses[0][1]}"
            yield

    async def _serve(self, name: str, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/version":
            return await self._version(name, request)
        if name not in ("given", "member"):
            self.violations.append(f"the agent has connected to {name}")
        if name == "given" and self.refuses:
            return web.Response(status=503)
        link = Link(name, web.WebSocketResponse(autoping=False))
        await link.websocket.prepare(request)
        self.links.put_nowait(link)
        try:
            with contextlib.suppress(ConnectionError):
                await self._read(link)
        finally:
            link.closed.set()
        return link.websocket

    async def _version(self, name: str, request: web.BaseRequest) -> web.Response:
        if "Authorization" in request.headers:
            self.violations.append(f"the agent has sent its token to {name} before it knew the cluster")
        if name == "silent":
            self.silent_was_asked.set()
            await asyncio.Event().wait()
        cluster_id = OTHER_CLUSTER_ID if name == "stranger" else CLUSTER_ID
        return web.json_response({"version": "0.1.0", "protocol": 3, "featureLevel": 1, "clusterId": cluster_id})

    async def _read(self, link: Link) -> None:
        async for message in link.websocket:
            if message.type == WSMsgType.PING:
                await link.websocket.pong(message.data)
            elif message.type == WSMsgType.PONG:
                link.pong.set()
            elif (frame := json.loads(message.data))["type"] == "lease_keepalive":
                link.held_keepalives.append(frame["payload"])
                await self.renew(link)
                link.keepalive.set()
            elif frame["type"] != "heartbeat":
                link.frames.put_nowait(frame)

    async def renew(self, link: Link) -> None:
        while self.renews and link.held_keepalives and not link.closed.is_set():
            await link.send("lease_renewed", {**link.held_keepalives.pop(0), "ttlMs": self.ttl_ms})
