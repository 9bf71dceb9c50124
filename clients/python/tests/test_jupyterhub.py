"""A real Hub with its proxy, and a real Jupyter server."""

import asyncio
import contextlib
import json
import os
import re
import socket
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import pytest
from cluster import PATH, PATIENCE, Cluster, examples, running, until

from regent_client import AsyncClient, Client, Session
from regent_client.jupyterhub import RegentSpawner, _home_of_named_server

# An address of this machine that sandboxes reach, which excludes loopback. The suite `python` adds one.
ADDRESS = os.environ.get("REGENT_TEST_ADDRESS")
TOKEN = "token-of-the-test"
CONFIG = """
c.JupyterHub.tornado_settings = {{"slow_spawn_timeout": 0}}
c.JupyterHub.init_spawners_timeout = 0
c.Spawner.mem_limit = "1G"
c.Spawner.start_timeout = c.Spawner.http_timeout = {patience}
c.JupyterHub.bind_url = "http://127.0.0.1:{0}"
c.JupyterHub.hub_bind_url = "http://{address}:{1}"
c.ConfigurableHTTPProxy.api_url = "http://127.0.0.1:{2}"
c.JupyterHub.authenticator_class = "null"
c.JupyterHub.allow_named_servers = True
c.JupyterHub.services = [{{"name": "test", "api_token": "{token}"}}]
c.JupyterHub.load_roles = [
    {{"name": "test", "services": ["test"], "scopes": ["admin:users", "admin:servers", "access:servers"]}}
]
"""
# Answers the Hub like a server, and starts much faster than Jupyter.
PLAIN_SERVER = """
c.Spawner.cmd = ["sh", "-c", "exec python3 -S -m http.server --bind 127.0.0.1 $PORT"]
"""
LATE_JUPYTER = """
c.RegentSpawner.session_fields = {"tags": ["hub"]}
c.RegentSpawner.as_user = True
c.Authenticator.allowed_users = {"anna"}
c.Spawner.cmd = ["sh", "-c", "until rm go 2> /dev/null; do sleep 0.1; done; exec jupyterhub-singleuser"]
"""

needs_address = pytest.mark.skipif(not ADDRESS, reason="REGENT_TEST_ADDRESS is not set")


class Hub:
    """A Hub with the configuration of the README and further `settings`. Its database is in `folder`."""

    def __init__(self, cluster: Cluster, client: Client, folder: Path, settings: str) -> None:
        with contextlib.ExitStack() as stack:
            ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
        config = CONFIG.format(*ports, address=ADDRESS, token=TOKEN, patience=PATIENCE)
        (folder / "jupyterhub_config.py").write_text(examples("python")[-1] + config + settings)
        self.env = {**cluster.env, "PATH": PATH}
        self._client = client
        self._folder = folder
        self._port = ports[0]

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with running(sys.executable, "-m", "jupyterhub", cwd=self._folder, env=self.env):
            until(lambda: self.call("GET", "/hub/api/user"))
            yield

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Returns the JSON of a successful response, or else `None`."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self._port}{path}", data, method=method)
        request.add_header("Authorization", f"token {TOKEN}")
        with contextlib.suppress(OSError, ValueError), urllib.request.urlopen(request, timeout=PATIENCE) as response:
            return json.loads(response.read() or "true")

    def user(self, method: str, user: str, path: str = "", body: object = None) -> Any:
        answer = self.call(method, f"/hub/api/users/{quote(user)}{path}", body)
        assert answer, f"{method} {user}{path} has failed"
        return answer

    @contextlib.contextmanager
    def server(self, user: str, name: str = "") -> Iterator[Session]:
        """Starts a server, yields its session, and stops the server."""
        path = f"/servers/{name}" if name else "/server"
        self.user("POST", user, path)
        until(lambda: self.user("GET", user)["servers"][name]["ready"])
        yield self._client.sessions.get(self.user("GET", user)["servers"][name]["state"]["session"])
        self.user("DELETE", user, path)
        until(lambda: name not in self.user("GET", user)["servers"])

    def progress(self, user: str) -> str:
        """Returns the events of the last spawn, which the Hub shows to its user."""
        request = urllib.request.Request(f"http://127.0.0.1:{self._port}/hub/api/users/{user}/server/progress")
        request.add_header("Authorization", f"token {TOKEN}")
        with urllib.request.urlopen(request, timeout=PATIENCE) as response:
            return str(response.read().decode())

    def swap_notes(self, user: str, name: str, text: str) -> str:
        """Replaces a file in one run of a server, and returns its earlier text."""
        with self.server(user, name) as session:
            return session.run("cat ~/notes; cat > ~/notes", stdin=text).stdout


def add_user(client: Client, name: str) -> None:
    client.request("POST", "/users", {"username": name, "password": "password1", "role": "user"})


def test_named_servers_have_distinct_valid_homes() -> None:
    servers = ["a b", "a-b", "A-b", "ü", "x" * 99, "x" * 100]
    homes = {_home_of_named_server("jupyterhub", server) for server in servers}
    assert len(homes) == len(servers)
    assert all(re.fullmatch("jupyterhub-[a-z0-9-]{8,52}", home) for home in homes)


async def test_stop_waits_for_an_unreachable_cluster(cluster: Cluster, client: Client) -> None:
    with client.sessions.create("workspace") as session:
        spawner = RegentSpawner()
        spawner.load_state({"session": session.name, "session_id": session.id})
        spawner._client = AsyncClient("http://127.0.0.1:1", cluster.token, timeout=0)
        stopping = asyncio.create_task(spawner.stop())
        await asyncio.wait([stopping], timeout=1)
        spawner._client = AsyncClient(cluster.urls, cluster.token)
        await stopping
        session.refresh()
        assert session.state == "terminated"


@needs_address
def test_hub_starts_finds_and_stops_a_server(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    hub = Hub(cluster, client, tmp_path, LATE_JUPYTER)
    call = hub.call
    add_user(client, "anna")
    with hub.running():
        assert call("POST", "/hub/api/users/anna/server")
        [session] = until(lambda: [one for one in client.sessions.list(tag="hub") if one.record["programRuns"]])
    with hub.running():  # the first Hub has ended during the spawn
        assert call("GET", "/hub/api/users/anna")["servers"]
        session.write_file("go", b"")
        until(lambda: call("GET", "/user/anna/api/contents"))
        assert call("DELETE", "/hub/api/users/anna/server")
        until(lambda: not call("GET", "/hub/api/users/anna")["servers"])

        assert call("POST", "/hub/api/users/anna/server")
        [session] = until(lambda: [one for one in client.sessions.list(tag="hub") if one.record["programRuns"]])
        session.write_file("go", b"")
        until(lambda: call("GET", "/hub/api/users/anna")["server"])
        assert session.name.startswith("hub-anna-")
        assert session.record["user"] == "anna"
        session.write_file("notes.txt", b"in the session")
        assert call("GET", "/user/anna/api/contents/notes.txt")["content"] == "in the session"
    with hub.running():
        assert until(lambda: call("GET", "/user/anna/api/contents/notes.txt"))["content"] == "in the session"
        assert call("DELETE", "/hub/api/users/anna/server")
        until(lambda: not call("GET", "/hub/api/users/anna")["servers"])
    assert [session.state for session in client.sessions.list(tag="hub")] == ["terminated"] * 2


@needs_address
def test_each_server_keeps_a_home_of_its_own(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    # The readable parts of these names are equal in pairs.
    users = ["a@b", "a", "李" + "x" * 70, "王" + "x" * 70]
    names = ["", "b", "", ""]
    hub = Hub(cluster, client, tmp_path, PLAIN_SERVER)
    with hub.running(), ThreadPoolExecutor() as pool:
        for user in users:
            hub.user("POST", user)
        assert list(pool.map(hub.swap_notes, users, names, users)) == [""] * len(users)
    with hub.running(), ThreadPoolExecutor() as pool:
        assert list(pool.map(hub.swap_notes, users, names, users)) == users

        hub.user("PATCH", "a@b", body={"name": "renamed"})
        hub.user("POST", "a@b")
        assert list(pool.map(hub.swap_notes, ["a@b", "renamed"], ["", ""], ["", ""])) == ["", "a@b"]


@needs_address
@pytest.mark.parametrize("as_user", [False, True])
def test_deleted_user_leaves_homes_in_the_trash(
    cluster: Cluster, client: Client, tmp_path: Path, as_user: bool
) -> None:
    def homes() -> list[tuple[str, str]]:
        return [
            (home["user"], home["state"]) for home in client.homes.list() if home["name"].startswith(f"hub-{user}-")
        ]

    add_user(client, user := f"bea{as_user:d}")
    owner = user if as_user else "admin"
    hub = Hub(cluster, client, tmp_path, f"{PLAIN_SERVER}c.RegentSpawner.as_user = {as_user}")
    with hub.running(), ThreadPoolExecutor() as pool:

        def run_both_servers() -> list[str]:
            return list(pool.map(hub.swap_notes, [user, user], ["", "lab"], ["default", "named"]))

        hub.user("POST", user)
        assert run_both_servers() == ["", ""]
        assert run_both_servers() == ["default", "named"]
        hub.user("DELETE", user, "/servers/lab", {"remove": True})
        assert sorted(homes()) == [(owner, "persistent"), (owner, "trashed")]
        hub.user("DELETE", user)
        assert homes() == [(owner, "trashed")] * 2
        hub.user("POST", user)
        assert run_both_servers() == ["", ""]


@pytest.mark.parametrize(
    ("as_user", "fields", "server", "expected"),
    [
        (True, {"home": "work"}, "", "work"),
        (True, {"home": "work"}, "lab", "work-lab-[0-9a-f]{8}"),
        (False, {"home": "work"}, "", "hub-anna-[0-9a-f]{12}"),
        (False, {"persistent_home": False}, "", "None"),
        (True, {"persistent_home": False}, "lab", "None"),
    ],
)
def test_settings_choose_the_home(as_user: bool, fields: dict[str, Any], server: str, expected: str) -> None:
    user, record = SimpleNamespace(name="anna"), SimpleNamespace(name=server, server=None)
    spawner = RegentSpawner(user=user, orm_spawner=record, as_user=as_user, session_fields=fields)
    assert re.fullmatch(expected, str(spawner._choose_home()))
    assert ("home" in spawner.get_state()) == expected.startswith("hub-"), (
        "the Hub deletes only homes that it has named"
    )


@needs_address
def test_limit_of_homes_refuses_only_new_servers(cluster: Cluster, client: Client, tmp_path: Path) -> None:
    def add_home(number: int) -> None:
        nowhere: dict[str, Any] = {"placement": {"region": "moon"}, "when_full": "queue"}
        client.sessions.create("workspace", user="school", home=f"h{number}", wait=False, **nowhere).delete()

    add_user(client, "school")
    hub = Hub(cluster, client, tmp_path, PLAIN_SERVER)
    login = client.request("POST", "/auth/login", {"username": "school", "password": "password1"})
    hub.env["REGENT_TOKEN"] = login["token"]
    with hub.running(), ThreadPoolExecutor() as pool:
        hub.user("POST", "first")
        hub.swap_notes("first", "", "kept")
        list(pool.map(add_home, range(99)))
        hub.user("POST", "last")
        hub.call("POST", "/hub/api/users/last/server")
        until(lambda: not hub.user("GET", "last")["servers"])
        assert "make it an operator" in hub.progress("last")
        assert hub.swap_notes("first", "", "") == "kept"
