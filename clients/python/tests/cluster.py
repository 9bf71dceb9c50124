"""A real cluster for tests and benchmarks: `regent dev`, and an agent with `--isolation sandbox`."""

import asyncio
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from regent_client import Client
from regent_client._sessions import FINAL_STATES

ROOT = Path(__file__).parents[3]
REGENT = os.environ.get("REGENT_TEST_BINARY", str(ROOT / "target/debug/regent"))
# Upper limit of each wait, for a busy machine.
PATIENCE = 120
# Sessions and the Hub find the programs of the virtual environment.
PATH = f"{sys.prefix}/bin:/usr/bin:/bin:/usr/sbin"

T = TypeVar("T")


def until(condition: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition was never met"
        time.sleep(0.05)
    return result


@contextlib.contextmanager
def running(*command: str | Path, **options: Any) -> Iterator["subprocess.Popen[str]"]:
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(PATIENCE)
            finally:
                process.kill()


@dataclass
class Cluster:
    urls: list[str]
    token: str
    nodes: list[dict[str, Any]]

    @property
    def env(self) -> dict[str, str]:
        return {**os.environ, "REGENT_URL": ",".join(self.urls), "REGENT_TOKEN": self.token}

    def cli(self, *args: str, stdin: str = "") -> str:
        return subprocess.check_output([REGENT, *args], env=self.env, input=stdin, text=True)

    def agent_token(self, agent: str) -> str:
        self.cli("agent", "register", agent)
        return self.cli("agent", "token", agent).strip()

    def template(self, name: str, **spec: object) -> None:
        self.cli("template", "apply", "-f", "-", stdin=json.dumps({"metadata": {"name": name}, "spec": spec}))


def trash_of(client: Client, session: str) -> list[str]:
    """Returns the homes in the trash that a session with this name has left."""
    homes = client.homes.list()
    return [home["name"] for home in homes if home["state"] == "trashed" and home["name"].startswith(f"{session}~")]


def examples(language: str, document: str = "clients/python/README.md") -> list[str]:
    return re.findall(rf"(?s)```{language}\n(.*?)```", (ROOT / document).read_text())


@contextlib.contextmanager
def start_dev(folder: Path) -> Iterator[Cluster]:
    command = [REGENT, "dev", "--isolation", "none", "--data", str(folder), "--http-port", "0"]
    with running(*command, stdout=subprocess.PIPE) as dev:
        assert dev.stdout
        urls = next(line for line in dev.stdout if line.startswith("export REGENT_URL=")).partition("=")[2].strip()
        described = json.loads((folder / "dev.json").read_text())
        yield Cluster(urls.split(","), described["admin_token"], described["nodes"])


@contextlib.contextmanager
def start_cluster() -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folder.chmod(0o755)
        cluster = stack.enter_context(start_dev(folder / "dev"))
        urls = ",".join(cluster.urls)
        cluster.cli("agent", "cordon", "dev")
        token = folder / "secret/token"
        token.parent.mkdir()
        token.touch(0o600)
        token.write_text(cluster.agent_token("sandbox"))
        agent = [REGENT, "agent", "run", "--agent-id", "sandbox", "--servers", urls, "--token-file", str(token)]
        agent += ["--isolation", "sandbox", "--process-share", sys.prefix, "--cpu", "1000", "--memory", "1000Gi"]
        process = stack.enter_context(
            running(*agent, "--data", folder / "agent", env={"PATH": PATH, "REGENT_LOG": "warn"})
        )
        client = stack.enter_context(Client(cluster.urls, cluster.token))
        until(lambda: process.poll() is not None or client.request("GET", "/agents/sandbox")["status"] == "online")
        assert process.poll() is None, "the agent cannot create sandboxes"
        for template in examples("yaml"):
            cluster.cli("template", "apply", "-f", "-", stdin=template)
        cluster.template("shell", command=["sh", "-c"])
        try:
            yield cluster
        finally:
            # Sessions outlive their agent.
            for session in client.sessions.list():
                if session.state not in FINAL_STATES:
                    session.delete(erase=True)
            until(lambda: all(session.state in FINAL_STATES for session in client.sessions.list()))


@dataclass
class Proxy:
    """Stands between a client and a node, and loses what it is told to."""

    url: str = ""
    # "responses": forwards requests, and closes the connection in place of the response. "everything": stays silent.
    loses: str = ""
    writers: list[asyncio.StreamWriter] = field(default_factory=list)

    def cut(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


@contextlib.asynccontextmanager
async def proxy_to(node: str, loses: str = "") -> AsyncIterator[Proxy]:
    proxy = Proxy(loses=loses)

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_response: bool) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while (data := await reader.read(1 << 16)) and not (is_response and proxy.loses == "responses"):
                if proxy.loses != "everything":
                    writer.write(data)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        proxy.writers.append(writer)
        from_node, to_node = await asyncio.open_connection("127.0.0.1", int(node.rpartition(":")[2]))
        proxy.writers.append(to_node)
        await asyncio.gather(copy(reader, to_node, False), copy(from_node, writer, True))

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    proxy.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        server.close()
        proxy.cut()
        await asyncio.sleep(0)
