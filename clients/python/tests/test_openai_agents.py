"""The OpenAI Agents SDK, with a scripted model."""

import asyncio
import io
import json
import re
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
from cluster import Cluster, trash_of

from regent_client import AsyncClient, Client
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


def running_id(answer: str) -> int:
    found = re.search(r"running with session ID (\d+)", answer)
    assert found, answer
    return int(found[1])


def finish(tool: str, **arguments: Any) -> Generator[tuple[str, dict[str, Any]], str, str]:
    """Calls a tool, and polls until the command has ended. Returns all answers."""
    answers = [(yield tool, arguments)]
    while "Process running" in answers[-1]:
        answers.append((yield "write_stdin", {"session_id": running_id(answers[-1])}))
    return "".join(answers)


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
        assert "Output:\n23456" in (yield from finish("exec_command", cmd=command, **options))

    await Runner.run(agent_of(script()), "work", run_config=config)


async def test_model_returns_to_slow_commands(config: RunConfig) -> None:
    def script() -> Script:
        command = "until test -e go; do sleep 0.1; done; echo built; exit 3"
        slow = running_id((yield "exec_command", {"cmd": command, "yield_time_ms": 250}))
        assert "tty=true" in (yield "write_stdin", {"session_id": slow, "chars": "y\n"})
        assert "code 0" in (yield from finish("exec_command", cmd="cat; touch go"))
        answer = yield from finish("write_stdin", session_id=slow)
        assert "built" in answer and "code 3" in answer
        assert "not found" in (yield "write_stdin", {"session_id": slow})

        python = running_id((yield "exec_command", {"cmd": "python3", "tty": True, "yield_time_ms": 0}))
        assert "ababab" in (yield from finish("write_stdin", session_id=python, chars="'ab' * 3\nexit()\n"))
        for tty in (False, True):
            command = f"touch {tty}; exec sleep 600"
            stuck = running_id((yield "exec_command", {"cmd": command, "tty": tty, "yield_time_ms": 0}))
            yield from finish("exec_command", cmd=f"until test -e {tty}; do sleep 0.1; done")
            assert "code 130" in (yield from finish("write_stdin", session_id=stuck, chars="\x03"))

    await Runner.run(agent_of(script()), "work", run_config=config, max_turns=MAX_TURNS)


async def test_large_output_is_shortened_for_the_model(config: RunConfig) -> None:
    def script() -> Script:
        answer = yield from finish("exec_command", cmd="seq 30000")
        assert len(answer) < 50_000 and "\n1\n" in answer and "\n30000\n" in answer
        assert "the end" in (yield from finish("exec_command", cmd="yes | head -c 70M; echo the end"))
        assert len((yield "exec_command", {"cmd": "yes", "yield_time_ms": 0, "max_output_tokens": 100})) < 1000

    await Runner.run(agent_of(script()), "work", run_config=config, max_turns=MAX_TURNS)


async def test_run_survives_invalid_and_interrupted_commands(config: RunConfig, client: Client) -> None:
    def script() -> Script:
        assert "NUL" in (yield "exec_command", {"cmd": "echo \0"})
        session = client.sessions.get((yield from finish("exec_command", cmd="echo $REGENT_SESSION")).split()[-1])
        slow = running_id((yield "exec_command", {"cmd": "sleep 600", "yield_time_ms": 0}))
        session.hibernate()
        assert "code 125" in (yield from finish("write_stdin", session_id=slow))
        assert "code 0" in (yield from finish("exec_command", cmd="true"))

    await Runner.run(agent_of(script()), "work", run_config=config, max_turns=MAX_TURNS)


async def test_commands_work_again_after_the_loss_of_the_workspace(config: RunConfig) -> None:
    def script() -> Script:
        yield from finish("exec_command", cmd='rm -r "$PWD"')
        assert "No such file" in (yield from finish("exec_command", cmd="true"))
        assert "code 0" in (yield from finish("exec_command", cmd="true"))

    await Runner.run(agent_of(script()), "work", run_config=config)


async def test_commands_extend_the_lifetime(config: RunConfig, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def script() -> Script:
        name = (yield from finish("exec_command", cmd="echo $REGENT_SESSION")).split()[-1]
        assert client.sessions.get(name).record["maxSessionDuration"]
        client.request("PATCH", f"/sessions/{name}", {"maxSessionDuration": "10m"})
        yield from finish("exec_command", cmd="true")
        assert re.match(r"1h|6\dm|3\d{3}s", str(client.sessions.get(name).record["maxSessionDuration"]))

    monkeypatch.setattr("regent_client.openai_agents.RENEWALS_PER_LIFETIME", float("inf"))
    await Runner.run(agent_of(script()), "work", run_config=config)


async def test_workspace_survives_a_restart(config: RunConfig, client: Client) -> None:
    def script() -> Script:
        answer = yield from finish("exec_command", cmd="echo kept > notes; echo $REGENT_SESSION")
        session = client.sessions.get(answer.split()[-1])
        session.restart()
        session.wait()
        assert "Output:\nkept" in (yield from finish("exec_command", cmd="cat notes"))

    await Runner.run(agent_of(script()), "work", run_config=config)


async def test_run_leaves_its_home_in_the_trash(cluster: Cluster, client: Client) -> None:
    sandboxes = RegentSandboxClient(AsyncClient(cluster.urls, cluster.token), "workspace")
    async with await sandboxes.create() as sandbox:
        await sandbox.write(Path("notes"), io.BytesIO(b"kept"))
        session = client.sessions.get(sandbox.state.model_dump()["session_name"])
    session.wait("terminated")
    assert trash_of(client, session.name)


@pytest.mark.parametrize("home", [None, "runs"])
async def test_runs_share_no_workspace(cluster: Cluster, client: Client, home: str | None) -> None:
    cluster.template("lasting", command=["sleep", "infinity"], persistentHome=True)
    sandboxes = RegentSandboxClient(AsyncClient(cluster.urls, cluster.token), "lasting", home=home)
    for _ in range(2):
        async with await sandboxes.create() as sandbox:
            assert (await sandbox.exec("mkdir only-once")).exit_code == 0
            session = client.sessions.get(sandbox.state.model_dump()["session_name"])
            assert session.home == home
        session.wait("terminated")
