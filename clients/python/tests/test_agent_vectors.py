"""The agent makes the same steps as that of the Rust client. Needs no cluster."""

import asyncio
import json
from typing import Any

import aiohttp
import pytest
from cluster import PATIENCE
from scripted_node import CLUSTER_ID, Link, ScriptedNode
from test_vectors import cases

from regent_client import AsyncAgent, AsyncClient, AsyncCommand

LEASE = "agent/scripted"
WELCOME = {
    "clusterId": CLUSTER_ID,
    "base": 0,
    "epoch": 1,
    "heartbeatMs": 50,
    "staleMs": 60_000,
    "protocol": 3,
    "node": 1,
    "key": "key",
}
COMMAND = {"run": 1, "action": "work", "payload": {}, "attempt": 1}


class Script:
    """Executes the steps of one case."""

    link: Link
    command: AsyncCommand
    # Decides what the running handler returns or raises.
    ending: asyncio.Future[Any]

    def __init__(self, node: ScriptedNode, agent: AsyncAgent) -> None:
        self.node = node
        self.agent = agent
        self.token = 0
        self.starts = asyncio.Queue[tuple[AsyncCommand, asyncio.Future[Any]]]()
        # Calls of `run` and `wait_invalid` whose end no step has seen.
        self.calls: dict[str, asyncio.Task[Any]] = {}

        @agent.on("work")
        async def work(command: AsyncCommand) -> Any:
            ending = asyncio.get_running_loop().create_future()
            self.starts.put_nowait((command, ending))
            return await ending

    async def execute(self, step: dict[str, Any]) -> None:
        match step["op"]:
            case "accept":
                await self.accept(step.get("node", "given"))
            case "send":
                await self.send(step["type"], step["payload"])
            case "sendText":
                await self.link.websocket.send_str(step["text"])
            case "expect":
                await self.expect(step["type"], step["payload"])
            case "lead":
                await self.lead(step["token"])
            case "quiet":
                await self.quiet()
            case "keepalive":
                self.link.keepalive.clear()
                await self.link.keepalive.wait()
            case "holdRenewals":
                self.node.renews = False
            case "renew":
                self.node.renews = True
                await self.node.renew(self.link)
            case "disconnect":
                await self.link.websocket.close()
            case "closed":
                await self.link.closed.wait()
                assert self.link.frames.empty()
            case "refuse" | "admit":
                self.node.refuses = step["op"] == "refuse"
            case "asked":
                await self.node.silent_was_asked.wait()
            case "run":
                self.calls["run"] = asyncio.create_task(self.agent.run())
            case "stop":
                self.agent.stop()
            case "returned":
                await self.calls.pop("run")
            case _:
                await self.execute_in_handler(step)

    async def execute_in_handler(self, step: dict[str, Any]) -> None:
        match step["op"]:
            case "started":
                self.command, self.ending = await self.starts.get()
                text = json.dumps(self.command.payload, separators=(",", ":"))
                assert matches({**vars(self.command), "op": "started", "payloadText": text}, step)
            case "check":
                assert self.command.is_valid() == step["valid"]
            case "waitInvalid":
                self.calls["wait"] = asyncio.create_task(self.command.wait_invalid())
            case "woke":
                assert await self.calls.pop("wait")
            case "progress":
                self.command.progress(step["message"], step.get("percent"))
            case "return":
                self.ending.set_result(step["result"])
            case "raise":
                self.ending.set_exception(RuntimeError(step["error"]))
            case unknown:
                pytest.fail(f"unknown op {unknown}")

    async def accept(self, node: str) -> None:
        self.link = await self.node.links.get()
        assert self.link.node == node

    async def send(self, kind: str, payload: dict[str, Any]) -> None:
        if kind == "members":
            payload = {"urls": [self.node.urls[name.removeprefix("$")] for name in payload["urls"]]}
        defaults = {"welcome": WELCOME, "command": {**COMMAND, "token": self.token}}
        await self.link.send(kind, {**defaults.get(kind, {}), **payload})

    async def expect(self, kind: str, payload: dict[str, Any]) -> None:
        frame = await self.link.frames.get()
        assert matches(frame, {"type": kind, "payload": payload}), frame

    async def lead(self, token: int) -> None:
        self.token = token
        await self.accept("given")
        await self.expect("hello", {"leases": []})
        await self.send("welcome", {})
        await self.expect("lease_campaign", {"name": LEASE, "ttlMs": self.node.ttl_ms})
        await self.send("lease_granted", {"name": LEASE, "token": token, "ttlMs": self.node.ttl_ms})
        await self.expect("hello", {"leases": [{"name": LEASE, "token": token}]})
        await self.send("welcome", {"token": token})
        await self.quiet()

    async def quiet(self) -> None:
        if hasattr(self, "link") and not self.link.closed.is_set():
            self.link.pong.clear()
            await self.link.websocket.ping()
            await self.link.pong.wait()
            assert self.link.frames.empty(), self.link.frames.get_nowait()
        else:
            async with aiohttp.request("GET", f"{self.node.urls['given']}/version") as response:
                await response.read()
        assert self.node.links.empty()
        assert self.starts.empty()
        assert not [name for name, call in self.calls.items() if call.done()]


def matches(actual: Any, expected: Any, field: str = "") -> bool:
    if expected is None:
        return actual is None or actual is False
    if field == "error":
        return expected in (actual or "") if expected else not actual
    if isinstance(expected, dict):
        return isinstance(actual, dict) and all(matches(actual.get(key), expected[key], key) for key in expected)
    if isinstance(expected, list):
        return isinstance(actual, list) and len(actual) == len(expected) and all(map(matches, actual, expected))
    return bool(actual == expected)


@pytest.mark.parametrize("case", cases("agent.json"))
async def test_agent(case: dict[str, Any]) -> None:
    node = ScriptedNode(case.get("ttlMs", 60_000))
    async with node.listening(), AsyncClient(node.urls["given"], "token") as client:
        script = Script(node, client.agent("scripted", ttl=node.ttl_ms / 1000))
        try:
            for number, step in enumerate(case["steps"]):
                print(number, step)
                async with asyncio.timeout(PATIENCE):
                    await script.execute(step)
        finally:
            for call in script.calls.values():
                call.cancel()
            await asyncio.gather(*script.calls.values(), return_exceptions=True)
    assert not node.violations
