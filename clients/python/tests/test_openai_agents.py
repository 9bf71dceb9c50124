"""The OpenAI Agents SDK, with a scripted model."""

import asyncio
import io
import json
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from agents import RunConfig, Runner
from agents.sandbox import Manifest, SandboxAgent, SandboxRunConfig
from agents.sandbox.capabilities import Shell
from agents.sandbox.entries import File
from agents.sandbox.errors import ExecTimeoutError, WorkspaceReadNotFoundError
from agents.sandbox.snapshot import LocalSnapshotSpec, NoopSnapshotSpec
from agents.testing import ModelCall, ModelStep, ScriptedModel, assistant_message, function_call
from cluster import Cluster

from regent_client import AsyncClient
from regent_client.openai_agents import RegentSandboxClient

# Yields the calls of tools, and receives their output as a model sees it.
Script = Generator[tuple[str, dict[str, Any]], str, None]
MAX_TURNS = 100


def agent_of(script: Script) -> SandboxAgent[None]:
    def respond(call: ModelCall) -> ModelStep:
        try:
            tool, arguments = script.send(call.input[-1].get("output"))
        except StopIteration:
            return ModelStep([assistant_message("done")])
        return ModelStep([function_call(tool, arguments, call_id=str(len(call.input)))])

    return SandboxAgent(name="worker", model=ScriptedModel([ModelStep.respond(respond)] * MAX_TURNS))


@pytest.fixture
def config(cluster: Cluster) -> RunConfig:
    sandboxes = RegentSandboxClient(AsyncClient(cluster.urls, cluster.token), "workspace")
    return RunConfig(sandbox=SandboxRunConfig(client=sandboxes, snapshot=NoopSnapshotSpec()))


# `run_sync` causes this warning for every asynchronous generator of a later run.
@pytest.mark.filterwarnings("ignore:asynchronous generator .* was scheduled after:ResourceWarning")
def test_one_client_serves_several_runs(config: RunConfig) -> None:
    def script() -> Script:
        assert "exited with code 0" in (yield "exec_command", {"cmd": "mkdir only-once"})

    with asyncio.Runner():  # owns the event loop of `run_sync`
        for _ in range(3):
            assert Runner.run_sync(agent_of(script()), "work", run_config=config).final_output == "done"


async def test_model_runs_a_command_and_reads_a_file(cluster: Cluster) -> None:
    client = AsyncClient(cluster.urls, cluster.token)
    commands = ["tr a-z A-Z < task.txt > done.txt; echo $REGENT_SESSION", "cat done.txt"]
    calls = [[function_call("exec_command", {"cmd": cmd}, call_id=str(n))] for n, cmd in enumerate(commands)]
    agent = SandboxAgent(
        name="worker",
        model=ScriptedModel([*calls, [assistant_message("done")]]),
        default_manifest=Manifest(entries={"task.txt": File(content=b"from the manifest")}),
        capabilities=[Shell()],
    )
    sandbox = SandboxRunConfig(
        client=RegentSandboxClient(client, "workspace", tags=["sdk"]), snapshot=NoopSnapshotSpec()
    )
    result = await Runner.run(agent, "work", run_config=RunConfig(sandbox=sandbox, tracing_disabled=True))
    [session] = await client.sessions.list(tag="sdk")
    first, second = (item.output for item in result.new_items if item.type == "tool_call_output_item")
    assert session.name in first and "FROM THE MANIFEST" in second
    await session.wait("terminated")


async def test_resume_finds_the_session_or_restores_its_snapshot(cluster: Cluster, tmp_path: Path) -> None:
    sandboxes = RegentSandboxClient(AsyncClient(cluster.urls, cluster.token), "workspace")
    first = await sandboxes.create(snapshot=LocalSnapshotSpec(base_path=tmp_path))
    await first.start()
    await first.write(Path("a/notes"), io.BytesIO(b"kept"))
    with pytest.raises(WorkspaceReadNotFoundError):
        await first.read(Path("missing"))
    with pytest.raises(ExecTimeoutError):
        await first.exec("sleep 600", timeout=0.2)
    state, names = first.state, []
    for _ in range(2):
        stored = json.dumps(sandboxes.serialize_session_state(state))
        async with await sandboxes.resume(sandboxes.deserialize_session_state(json.loads(stored))) as resumed:
            assert (await resumed.read(Path("a/notes"))).read() == b"kept"
            state = resumed.state
            names.append(state.model_dump()["session_name"])
    assert first.state.model_dump()["session_name"] == names[0] != names[1]


@pytest.mark.parametrize("options", [{}, {"shell": "/bin/bash", "login": False, "tty": True}])
async def test_model_sends_a_long_command(config: RunConfig, options: dict[str, Any]) -> None:
    def script() -> Script:
        command = "wc -l << 'END'\n" + "print('{}')\n" * 23_456 + "END"
        assert "Output:\n23456" in (yield "exec_command", {"cmd": command, **options})

    await Runner.run(agent_of(script()), "work", run_config=config)
