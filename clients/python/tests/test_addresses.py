"""Each place that takes the address of a node. These tests connect only to loopback."""

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from regent_client import AsyncClient, Client, errors
from regent_client._config import DEFAULT_URL
from regent_client.jupyterhub import RegentSpawner

PLACES = ["argument", "list", "blocking", "variable", "current context", "named context", "spawner"]
MEANINGS = {
    "node-1:8000": "https://node-1:8000",
    "node-1": "https://node-1",
    "192.0.2.1:80": "https://192.0.2.1:80",
    "[2001:db8::1]:8000": "https://[2001:db8::1]:8000",
    "0.0.0.0:8000": "https://0.0.0.0:8000",
    "localhost.example": "https://localhost.example",
    "127.0.0.1.example": "https://127.0.0.1.example",
    "LocalHost:8000": "http://localhost:8000",
    "127.8.9.10:443": "http://127.8.9.10:443",
    "[::1]:8000": "http://[::1]:8000",
    "https://localhost": "https://localhost",
    "http://127.0.0.1:8000": "http://127.0.0.1:8000",
}

# Gives a client these addresses and an optional CA in one place, and returns the URLs that it would use.
Configure = Callable[[list[str], Path | None], list[str]]


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("ca")
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key -out ca.pem"
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return folder / "ca.pem"


@pytest.fixture(params=PLACES)
def place(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def configure(place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Configure:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def client(addresses: list[str], ca: Path | None) -> AsyncClient:
        match place:
            case "argument":
                return AsyncClient(",".join(addresses), "token", ca_file=ca)
            case "list":
                return AsyncClient(addresses, "token", ca_file=ca)
            case "blocking":
                return Client(addresses, "token", ca_file=ca)._inner
            case "variable" | "spawner":
                monkeypatch.setenv("REGENT_URL", ",".join(addresses))
                monkeypatch.setenv("REGENT_CA_FILE", str(ca or ""))
                return RegentSpawner()._client if place == "spawner" else AsyncClient()
        file = tmp_path / "regent/contexts.json"
        file.parent.mkdir(exist_ok=True)
        file.touch(0o600)
        context = {"urls": addresses, "caFile": ca and str(ca), "login": {"token": "stored"}}
        file.write_text(
            json.dumps({"current": "a" if place == "current context" else None, "contexts": {"a": context}})
        )
        return AsyncClient(context="a" if place == "named context" else None)

    return lambda addresses, ca: client(addresses, ca)._transport.urls


def test_default_scheme_is_https_except_on_loopback(configure: Configure, ca: Path) -> None:
    assert configure(list(MEANINGS), None) == configure(list(MEANINGS), ca) == list(MEANINGS.values())


@pytest.mark.parametrize("address", ["http://node-1:8000", "HTTP://192.0.2.1", "http://localhost.example"])
def test_ca_refuses_http_to_another_machine(configure: Configure, ca: Path, address: str) -> None:
    assert configure([address], None) == [address.lower()]
    for addresses in ([address], ["https://node-2", address]):
        with pytest.raises(errors.ConfigError, match="plain text"):
            configure(addresses, ca)


def test_empty_address_never_means_another_machine(configure: Configure, place: str) -> None:
    for addresses in ([" "], ["", ""], [":8000"], ["http://"], ["::1:8000"], ["localhost@node-1"]):
        with pytest.raises(errors.ConfigError):
            configure(addresses, None)
    if place in ("argument", "list", "blocking"):
        with pytest.raises(errors.ConfigError, match="empty"):
            configure([], None)
    else:
        assert configure([], None) == [DEFAULT_URL]


def test_client_certificate_refuses_http_too(ca: Path) -> None:
    with pytest.raises(errors.ConfigError, match="plain text"):
        AsyncClient("http://node-1", "token", cert_file=ca, key_file=ca.with_suffix(".key"))


async def test_token_follows_no_redirect() -> None:
    paths = []

    async def redirect(request: web.Request) -> web.StreamResponse:
        paths.append(request.path)
        raise web.HTTPTemporaryRedirect("/elsewhere")

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", redirect)
    async with Server(application) as server, AsyncClient(f"127.0.0.1:{server.port}", "token") as client:
        transport = client._transport
        for call in (transport.call("POST", "/a"), transport.download("/b"), transport.websocket("/c", "read", None)):
            with pytest.raises(errors.ApiError, match="307"):
                await call
    assert paths == ["/a", "/b", "/c"]
