"""TLS, and the stored login of the command line."""

import asyncio
import contextlib
import json
import os
import socket
import subprocess
import traceback
from pathlib import Path

import pytest
from cluster import REGENT, running, until

from regent_client import AsyncClient, AsyncSession, Client, errors
from regent_client._config import DEFAULT_URL, resolve
from regent_client._transport import _proxy


@pytest.fixture(autouse=True)
def contexts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "regent/contexts.json"


def test_errors_name_a_join_token_and_a_missing_file(tmp_path: Path) -> None:
    with pytest.raises(errors.ConfigError, match="this is a join token") as refusal:
        Client("127.0.0.1:1", "regent-join-secret\n")
    assert "secret" not in str(refusal.value)
    with pytest.raises(errors.ConfigError, match=r"the CA file .*ca\.pem does not exist"):
        Client("https://127.0.0.1:1", "token", ca_file=tmp_path / "ca.pem")


def test_stored_token_reaches_only_its_own_nodes(contexts: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def found(urls: str | None = None, context: str | None = None) -> tuple[str, str | None]:
        config = resolve(urls, None, context, ca=None, cert=None, key=None)
        return ",".join(config.urls), config.token

    assert found() == (DEFAULT_URL, None)
    stored = {
        "a": {"urls": ["https://one", "https://two"], "login": {"token": "A"}, "new": 1},
        "b": {"urls": ["https://two", "https://three"], "login": {"token": "B"}, "caFile": None},
        "c": {"urls": ["https://four"], "login": None},
    }
    contexts.parent.mkdir()
    contexts.touch(0o600)
    contexts.write_text(json.dumps({"current": "b", "contexts": stored}))
    assert found() == ("https://two,https://three", "B")
    assert found(context="a") == ("https://one,https://two", "A")
    tokens = {
        "one": "A",
        "HTTPS://Two:443/": "B",
        "one,three": None,
        "two:8000": None,
        "http://two": None,
        "four": None,
    }
    assert {urls: found(urls)[1] for urls in tokens} == tokens
    for urls, context in [("three", "a"), (None, "d"), ("", None), ("ftp://one", None), ("one:port", None)]:
        with pytest.raises(errors.ConfigError):
            found(urls, context)
    monkeypatch.setenv("REGENT_URL", "")
    monkeypatch.setenv("REGENT_TOKEN", "T")
    assert found() == ("https://two,https://three", "T")
    contexts.chmod(0o644)
    with pytest.raises(errors.ConfigError, match="chmod 600"):
        found()
    assert found("one") == ("https://one", "T")


def test_token_avoids_a_proxy_that_is_excluded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "proxy:3128")
    monkeypatch.setenv("no_proxy", ".inside, 10.0.0.0/8,fd00::/8,node:8000")
    for host in ("localhost", "127.0.0.2", "[::1]", "a.inside", "10.1.2.3:8000", "[fd00::1]", "node:8000"):
        assert _proxy(f"http://{host}") is None, host
    for host in ("11.1.2.3", "node:8001", "127.example.org"):
        assert _proxy(f"http://{host}") == "http://proxy:3128", host


async def test_errors_show_no_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        secret_url = f"http://user:secret@127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("https_proxy", secret_url)
        monkeypatch.setenv("no_proxy", "")
        for url, cause in {"https://node": "407", secret_url: "password"}.items():
            with pytest.raises(errors.RegentError, match=cause) as raised:
                await AsyncClient(url, "token").sessions.list()
            assert "secret@" not in "".join(traceback.format_exception(raised.value))


async def test_login_of_the_command_line_works_over_mutual_tls(tmp_path: Path) -> None:
    def regent(*args: str | Path, **env: str) -> None:
        subprocess.run([REGENT, *args], check=True, cwd=tmp_path, env={**os.environ, **env})

    page = (Path(__file__).parents[3] / "docs/reference/certificates.md").read_text()
    section = page.partition("\n## Certificates from files\n")[2].partition("\n#")[0]
    recipe = "\n".join(line for line in section.splitlines() if line.startswith("    "))
    subprocess.run(["sh", "-ec", recipe.replace("10.0.0.", "127.0.0.")], check=True, cwd=tmp_path)
    ca, cert, key = (tmp_path / name for name in ("ca.pem", "node-1.pem", "node-1.key"))
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as two:
        http, peer = (f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two))
    server = f"server --node-id 1 --data data --http {http} --peer {peer} --members 1={peer} --tls-require-client-cert"
    server += " --cluster-secret-file cluster.secret --bootstrap-token-file admin.token"
    url, token = f"https://{http}", (tmp_path / "admin.token").read_text().strip()
    with running(REGENT, *server.split(), "--tls-ca", ca, "--tls-cert", cert, "--tls-key", key, cwd=tmp_path):
        admin = Client(url, token, ca_file=ca, cert_file=cert, key_file=key)

        def is_ready() -> bool:
            with contextlib.suppress(errors.RegentError):
                return bool(admin.request("GET", "/users"))
            return False

        until(is_ready)
        with pytest.raises(errors.Unreachable, match=r"no CA file is set.*ca_file"):
            Client(url, token).sessions.list()
        other_ca = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=other -keyout other.key -out other.pem"
        subprocess.run(other_ca.split(), check=True, cwd=tmp_path)
        with pytest.raises(errors.Unreachable, match=r"the CA in .*other\.pem has not signed"):
            Client(url, token, ca_file=tmp_path / "other.pem").sessions.list()
        with pytest.raises(errors.Unreachable):
            Client(url, token, ca_file=ca, timeout=0.5).sessions.list()
        admin.request("POST", "/users", {"username": "anna", "password": "password1", "role": "user"})
        tls = ("--ca-file", ca, "--cert-file", cert, "--key-file", key)
        regent("login", "anna", "--url", url, *tls, REGENT_PASSWORD="password1")
        async with AsyncClient() as client, client.lead("user/anna/job") as leadership:
            assert leadership.token
            with pytest.raises(errors.Forbidden):
                await client.request("DELETE", "/users/admin")
            with pytest.raises(errors.NotFound, match="session_not_found"):
                await AsyncSession(client._transport, client._waiter, {"name": "none"}).exec(["true"])
