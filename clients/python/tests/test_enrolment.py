"""Both forms of a join token, against a node that issues its own certificate."""

import asyncio
import contextlib
import socket
import ssl
import stat
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from cluster import REGENT, running, until

from regent_client import AsyncClient, Client, errors

ADMIN_TOKEN = "regent_a-token-of-the-first-admin"


@dataclass
class Node:
    url: str
    ca: Path
    admin: Client


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("node")
    subprocess.run([REGENT, "ca", "--out", "keys"], cwd=folder, check=True)
    (folder / "admin.token").touch(0o600)
    (folder / "admin.token").write_text(ADMIN_TOKEN)
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        http, peer = (f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two))
    server = f"server --node-id 1 --data data --http {http} --peer {peer} --members 1={peer}"
    server += " --bootstrap-token-file admin.token --tls-ca keys/ca.pem --tls-ca-key keys/ca.key"
    url, ca = f"https://{http}", folder / "keys/ca.pem"
    with running(REGENT, *server.split(), cwd=folder), Client(url, ADMIN_TOKEN, ca_file=ca) as admin:

        def is_ready() -> bool:
            with contextlib.suppress(errors.RegentError):
                return bool(admin.request("GET", "/users"))
            return False

        until(is_ready)
        yield Node(url, ca, admin)


def assert_is_agent(client: Client, agent: str) -> None:
    assert client.agents.register(agent)["agentId"] == agent
    with pytest.raises(errors.Forbidden):
        client.agents.register("somebody-else")


def test_long_token_needs_no_settings_and_is_used_once(node: Node, tmp_path: Path) -> None:
    token, data = node.admin.agents.create_join_token("long-*"), tmp_path / "new/data"
    as_saved = f"\ufeff{token[:80]}\r\n  {token[80:]}\r\n"
    assert_is_agent(Client.enroll("long-1", as_saved, data=data), "long-1")
    modes = {file.name: stat.S_IMODE(file.stat().st_mode) for file in (data, *data.iterdir())}
    assert modes == {"data": 0o700} | dict.fromkeys(["token", "token.lock", "cluster-ca.pem", "cluster-urls"], 0o600)

    assert_is_agent(Client.enroll("long-1", token, data=data), "long-1")
    assert_is_agent(Client.enroll("long-1", data=data), "long-1")
    with pytest.raises(errors.ConfigError, match=r"is used up.*--join agent:long-2"):
        Client.enroll("long-2", token, data=tmp_path / "second")
    (data / "token").chmod(0o644)
    with pytest.raises(errors.ConfigError, match="other users can read"):
        Client.enroll("long-1", data=data)


def test_plain_token_uses_the_settings(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret = node.admin.request("POST", "/tokens", {"join": "agent:plain", "expiresIn": "1h"})["token"]
    monkeypatch.setenv("REGENT_URL", node.url)
    for join_token in (f"{secret}\n", None):
        assert_is_agent(Client.enroll("plain", join_token, data=tmp_path, ca_file=node.ca), "plain")
    assert {file.name for file in tmp_path.iterdir()} == {"token", "token.lock"}


def test_lost_response_does_not_lock_the_agent_out(node: Node, tmp_path: Path) -> None:
    token = node.admin.agents.create_join_token("unlucky-*")
    Client.enroll("unlucky-1", token, data=tmp_path)
    (tmp_path / "token").rename(tmp_path / "token.pending")
    assert_is_agent(Client.enroll("unlucky-1", token, data=tmp_path), "unlucky-1")
    assert not (tmp_path / "token.pending").exists()


async def test_replicas_with_one_folder_use_the_token_once(node: Node, tmp_path: Path) -> None:
    token = await asyncio.to_thread(node.admin.agents.create_join_token, "twins")
    for client in await asyncio.gather(*(AsyncClient.enroll("twins", token, data=tmp_path) for _ in range(8))):
        async with client:
            assert (await client.agents.register("twins"))["agentId"] == "twins"


def test_mistakes_do_not_use_up_the_token(node: Node, tmp_path: Path) -> None:
    token = node.admin.agents.create_join_token("careful")
    for_node = node.admin.request("POST", "/tokens", {"join": "node", "expiresIn": "1h"})["machineToken"]
    mistakes = [
        (None, "has no token of the agent yet"),
        (token[:-3], "incomplete"),
        (f'"{token}"', "incomplete"),
        (token.encode("utf-16").decode("latin-1"), "read its file as UTF-8"),
        (for_node, "is for a node"),
    ]
    for text, message in mistakes:
        with pytest.raises(errors.ConfigError, match=message):
            Client.enroll("careful", text, data=tmp_path, urls=node.url, ca_file=node.ca)
    with pytest.raises(errors.ConfigError, match="plain text"):
        Client.enroll("careful", token, data=tmp_path, urls=node.url.replace("https", "http"))
    (tmp_path / "file").touch()
    with pytest.raises(errors.ConfigError, match="cannot use the data folder"):
        Client.enroll("careful", token, data=tmp_path / "file")
    with pytest.raises(errors.Forbidden):
        Client.enroll("another", token, data=tmp_path)
    assert_is_agent(Client.enroll("careful", token, data=tmp_path), "careful")


@pytest.mark.parametrize("presents_the_right_ca", [False, True])
async def test_server_of_another_ca_gets_no_secret(node: Node, tmp_path: Path, presents_the_right_ca: bool) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout other.key -out other.pem"
    subprocess.run([*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=tmp_path, check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "other.pem", tmp_path / "other.key")
    presented = node.ca if presents_the_right_ca else tmp_path / "other.pem"
    requests = []

    async def answer(request: web.Request) -> web.Response:
        requests.append((request.path, request.headers.get("Authorization")))
        return web.json_response({"certificate": presented.read_text()})

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    name = f"wary-{presents_the_right_ca}".lower()
    token, data = node.admin.agents.create_join_token(name), tmp_path / "data"
    server = Server(application)
    await server.start_server(ssl=tls)
    async with server:
        stranger = f"https://127.0.0.1:{server.port}"
        with pytest.raises(errors.Unreachable, match="has not signed" if presents_the_right_ca else "has another CA"):
            await AsyncClient.enroll(name, token, data=data, urls=stranger)
        async with await AsyncClient.enroll(name, token, data=data, urls=[stranger, node.url]) as client:
            assert (await client.agents.register(name))["agentId"] == name
    assert requests == [("/api/v1/cluster/ca", None)] * 2


async def test_running_agent_stores_a_rotated_ca_and_the_members(node: Node, tmp_path: Path) -> None:
    """Runs last, because a rotation revokes join tokens."""
    token = await asyncio.to_thread(node.admin.agents.create_join_token, "lasting")
    await (await AsyncClient.enroll("lasting", token, data=tmp_path)).close()
    urls, ca = tmp_path / "cluster-urls", tmp_path / "cluster-ca.pem"
    urls.write_text(f"{node.url}\nhttps://127.0.0.1:1\n")
    former = ca.read_text()

    async with await AsyncClient.enroll("lasting", data=tmp_path) as client:
        agent = client.agent("lasting")
        serving = asyncio.create_task(agent.run())
        await asyncio.to_thread(until, lambda: urls.read_text().split() == [node.url])
        trusted = client._transport.config.tls
        await asyncio.to_thread(node.admin.request, "POST", "/cluster/rotate-keys")
        await asyncio.to_thread(until, lambda: client._transport.config.tls is not trusted)
        current = (await client.request("GET", "/cluster/ca"))["certificate"]
        assert former.strip() != current.strip() == ca.read_text().strip()
        agent.stop()
        await serving
