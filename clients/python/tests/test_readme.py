"""The examples of the README. test_jupyterhub.py runs the Hub's configuration."""

import asyncio
from pathlib import Path
from typing import Any, Self

import pytest
from agents.testing import ScriptedModel, assistant_message
from cluster import Cluster, examples
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage


class ChatModel(GenericFakeChatModel):
    def bind_tools(self, *_: Any, **__: Any) -> Self:
        return self


@pytest.mark.parametrize(
    "example", [pytest.param(text, id=str(n)) for n, text in enumerate(examples("python")) if "c.Jupyter" not in text]
)
def test_example(example: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    variables = {"XDG_STATE_HOME": str(tmp_path), "HOME": str(tmp_path)}
    for name, value in {**cluster.env, **variables}.items():
        monkeypatch.setenv(name, value)
    call = AIMessage("", tool_calls=[{"name": "execute", "args": {"command": "uname"}, "id": "1"}])
    chat = ChatModel(messages=iter([call, "Linux"]))
    with asyncio.Runner():  # owns the event loop of `run_sync`
        exec(example, {"model": chat if "deepagents" in example else ScriptedModel([[assistant_message("Linux")]])})
