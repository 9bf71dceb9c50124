"""Part of the suite `agents`: the Python client of release 0.1.0 runs the two agents of its own guide.

Git provides that client and its guide, so the test needs the history of the repository.
"""

import contextlib
import json
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import PATIENCE, ROOT, Cluster, running, start_dev

COMMIT = "3f4b2d960aefc801f3d161dd3e7d138d897ba7c1"
SOURCES = "clients/python/src"
GUIDE = "docs/build/agents.md"


@dataclass
class Former:
    folder: Path
    cluster: Cluster

    def examples(self, language: str) -> list[str]:
        return re.findall(rf"(?s)```{language}\n(.*?)```", (self.folder / GUIDE).read_text())

    def env(self, token: str) -> dict[str, str]:
        return {**self.cluster.env, "REGENT_TOKEN": token, "PYTHONPATH": str(self.folder / SOURCES)}

    def agent(self, example: int, token: str) -> contextlib.AbstractContextManager["subprocess.Popen[str]"]:
        return running(sys.executable, "-c", self.examples("python")[example], cwd=self.folder, env=self.env(token))

    def evaluate(self, expression: str) -> object:
        program = f"import json, regent_client; client = regent_client.Client(); print(json.dumps({expression}))"
        env = self.env(self.cluster.token)
        return json.loads(subprocess.check_output([sys.executable, "-c", program], env=env, timeout=PATIENCE))


@pytest.fixture(scope="module")
def former(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Former]:
    folder = tmp_path_factory.mktemp("former")
    archive = subprocess.check_output(["git", "archive", COMMIT, SOURCES, GUIDE], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    with start_dev(folder / "dev") as cluster:
        former = Former(folder, cluster)
        assert former.evaluate("regent_client.__file__") == str(folder / SOURCES / "regent_client/__init__.py")
        yield former


def test_greeter(former: Former) -> None:
    with former.agent(0, former.cluster.agent_token("greeter")):
        assert former.evaluate("client.commands.send('greeter', 'greet', {'name': 'Ada'})") == "Hello, Ada"
        failing = former.evaluate("client.commands.create('greeter', 'greet')")
        printed = former.cluster.cli("command", "send", "greeter", "greet", "--payload", '{"name": "Bo"}', "--wait")
        assert json.loads(printed) == "Hello, Bo"
        assert former.evaluate(f"client.commands.get({failing!r})['error']") == "KeyError: 'name'"


def test_ledger_continues_on_another_replica(former: Former) -> None:
    with contextlib.closing(sqlite3.connect(former.folder / "ledger.db")) as ledger:
        ledger.executescript(former.examples("sql")[0])
    token = former.cluster.agent_token("ledger")
    book = "[client.commands.send('ledger', 'book', {'amount': 1}) for _ in range(10)]"
    with former.agent(1, token) as leader:
        assert former.evaluate(book) == list(range(1, 11))
        with former.agent(1, token):
            leader.kill()
            assert former.evaluate(book) == list(range(11, 21))
