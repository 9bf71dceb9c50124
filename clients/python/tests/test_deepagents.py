"""LangChain's own tests of a sandbox, and an agent with a scripted model."""

import re
import subprocess
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

import pytest
from cluster import until
from deepagents import create_deep_agent
from deepagents.backends.protocol import (
    ExecuteResponse,
    FileDownloadResponse,
    FileUploadResponse,
    SandboxBackendProtocol,
)
from deepagents.backends.sandbox import BaseSandbox
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_tests.integration_tests import SandboxIntegrationTests

from regent_client import Session
from regent_client.deepagents import RegentSandbox

# The tests and `BaseSandbox` disagree: its `glob` returns absolute paths and no folders, and its `write` overwrites.
FAIL_WITHOUT_REGENT = [
    "test_glob",
    "test_glob_basic_pattern",
    "test_glob_hidden_files_explicitly",
    "test_glob_with_character_class",
    "test_glob_with_directories",
    "test_glob_with_question_mark",
    "test_write_existing_file_fails",
]

pytestmark = pytest.mark.filterwarnings("ignore:Class-scoped fixtures defined as instance methods")


class TestRegent(SandboxIntegrationTests):
    @pytest.fixture(scope="class")
    def sandbox(self, session: Session) -> Iterator[SandboxBackendProtocol]:
        yield RegentSandbox(session)

    @pytest.fixture(autouse=True)
    def expect_failure(self, request: pytest.FixtureRequest) -> None:
        if request.node.name in FAIL_WITHOUT_REGENT:
            request.applymarker(pytest.mark.xfail(raises=AssertionError, strict=True, reason="also without Regent"))


class LocalSandbox(BaseSandbox):
    @property
    def id(self) -> str:
        return "local"

    def execute(self, command: str, *, timeout: int | None = None) -> ExecuteResponse:
        result = subprocess.run(command, shell=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        return ExecuteResponse(result.stdout, result.returncode)

    def upload_files(self, files: list[tuple[str, bytes]]) -> list[FileUploadResponse]:
        for path, content in files:
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            Path(path).write_bytes(content)
        return [FileUploadResponse(path) for path, _ in files]

    def download_files(self, paths: list[str]) -> list[FileDownloadResponse]:
        return [FileDownloadResponse(path, Path(path).read_bytes()) for path in paths]


@pytest.mark.parametrize("name", FAIL_WITHOUT_REGENT)
def test_also_fails_without_regent(name: str, tmp_path: Path) -> None:
    TestRegent().test_write_new_file(LocalSandbox(), str(tmp_path / "control"))
    with pytest.raises(AssertionError):
        getattr(TestRegent(), name)(LocalSandbox(), str(tmp_path / "test"))


def test_output_and_time_are_limited(session: Session) -> None:
    sandbox = RegentSandbox(session, max_output_bytes=8)
    result = sandbox.execute("echo out; echo err >&2; seq 100000; exit 3 #" + "x" * 500_000)
    assert (result.output, result.truncated, result.exit_code) == ("out\nerr\n", True, 3)
    assert sandbox.execute("sleep 600", timeout=1).exit_code == 124


# Yields the calls of tools, and receives their output as a model sees it.
Script = Generator[tuple[str, dict[str, Any]], str, None]


def agent_of(script: Script, sandbox: RegentSandbox) -> Any:
    class Model(GenericFakeChatModel):
        def bind_tools(self, *_: Any, **__: Any) -> Self:
            return self

        def _generate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
            try:
                tool, arguments = script.send(messages[-1].text) if messages[-1].type == "tool" else next(script)
                answer = AIMessage("", tool_calls=[{"name": tool, "args": arguments, "id": f"call{len(messages)}"}])
            except StopIteration:
                answer = AIMessage("done")
            return ChatResult(generations=[ChatGeneration(message=answer)])

    return create_deep_agent(model=Model(messages=iter([])), backend=sandbox)


async def test_model_works_with_large_input_and_output(session: Session) -> None:
    def script(path: str) -> Script:
        answer = yield "execute", {"command": "seq 30000"}
        assert len(answer) < 5000
        [stored, *_] = re.findall(r"/\S*large_tool_results/\w+", answer)
        assert "20001" in (yield "read_file", {"file_path": stored, "offset": 20000, "limit": 5})

        session.write_file(path, b"", mode=0o755)
        yield "write_file", {"file_path": path, "content": "#!/bin/sh\n" + "# comment\n" * 20_000 + "echo old"}
        yield "edit_file", {"file_path": path, "old_string": "old", "new_string": "edited"}
        assert "edited" in (yield "execute", {"command": path})
        assert "124" in (yield "execute", {"command": "sleep 600", "timeout": 1})

    sandbox = RegentSandbox(session)
    agent_of(script("/tmp/first.sh"), sandbox).invoke({"messages": "work"})
    await agent_of(script("/tmp/second.sh"), sandbox).ainvoke({"messages": "work"})


def test_run_survives_an_interrupted_command(session: Session) -> None:
    def script() -> Script:
        assert "code 125" in (yield "execute", {"command": "touch started; sleep 600"})
        assert "code 0" in (yield "execute", {"command": "true"})

    with ThreadPoolExecutor() as pool:
        run = pool.submit(agent_of(script(), RegentSandbox(session)).invoke, {"messages": "work"})
        until(lambda: session.exec(["test", "-e", "started"]).exit_code == 0)
        session.hibernate()
        run.result()
