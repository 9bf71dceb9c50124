"""Finds the nodes, the token and the TLS settings, by the rules of the command line (docs/reference/login.md).

Invariants: a stored token is used only if its context contains all URLs of the client. A request reaches another
machine without TLS only if its URL says `http://`, and no TLS file is set.
"""

import ipaddress
import json
import os
import ssl
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yarl import URL

from .errors import ConfigError

DEFAULT_URL = "http://127.0.0.1:8000"
JOIN_TOKEN_PREFIX = "regent-join-"
LOOPBACK_NETWORKS = (ipaddress.ip_network("127.0.0.0/8"), ipaddress.ip_network("::1"))

StrPath = str | os.PathLike[str]


@dataclass
class Config:
    urls: list[str]
    token: str | None = field(repr=False)
    tls: ssl.SSLContext | None
    ca_file: StrPath | None = None
    cert_file: StrPath | None = None
    key_file: StrPath | None = None

    def reload_tls(self) -> None:
        self.tls = _tls(self.ca_file, self.cert_file, self.key_file)


def resolve(
    urls: str | Sequence[str] | None, token: str | None, context: str | None, **files: StrPath | None
) -> Config:
    """Prefers arguments to variables, and variables to the stored context."""
    if urls is None:
        urls = os.environ.get("REGENT_URL") or None
    nodes = [] if urls is None else parse_urls(urls)
    if token is None:
        token = os.environ.get("REGENT_TOKEN") or None
    # A script that sets both must not depend on the file of the user who runs it.
    stored = {} if nodes and token is not None and not context else _stored_context(context, nodes)
    if token is None and stored.get("urls"):
        token = (stored.get("login") or {}).get("token")
    if token and JOIN_TOKEN_PREFIX in token:
        raise ConfigError(
            "this is a join token: exchange it with `Client.enroll`, or "
            "pass an API token from `regent token create`, or an agent's from `regent agent token`"
        )
    nodes = nodes or parse_urls(stored.get("urls") or DEFAULT_URL)
    ca, cert, key = (
        files[kind] or os.environ.get(f"REGENT_{kind.upper()}_FILE") or stored.get(f"{kind}File")
        for kind in ("ca", "cert", "key")
    )
    if ca or cert or key:
        _refuse_plain_text(nodes)
    tls = _tls(ca, cert, key) if any(node.startswith("https:") for node in nodes) else None
    return Config(nodes, token and token.strip(), tls, ca, cert, key)


def parse_urls(urls: str | Sequence[str]) -> list[str]:
    nodes = []
    for text in filter(None, map(str.strip, urls.split(",") if isinstance(urls, str) else urls)):
        if "@" in text:
            raise ConfigError("the URL of a node must not contain a user or a password: pass a token")
        try:
            url = URL(_with_scheme(text))
        except ValueError:
            url = URL()
        if url.scheme not in ("http", "https") or not url.host or url.query or url.fragment:
            raise ConfigError(f"{text!r} is not the URL of a node: write it like https://node-1:8000")
        nodes.append(str(url).rstrip("/"))
    if not nodes:
        raise ConfigError("the list of URLs is empty: pass the URL of a node")
    return nodes


def _with_scheme(text: str) -> str:
    if "://" in text:
        return text
    return f"http://{text}" if is_loopback(URL(f"http://{text}")) else f"https://{text}"


def is_loopback(url: URL) -> bool:
    """Decides by the text of the host alone, because others may control the answers of DNS."""
    try:
        address = ipaddress.ip_address(url.host or "")
    except ValueError:
        return url.host == "localhost"
    return any(address in network for network in LOOPBACK_NETWORKS)


def _refuse_plain_text(nodes: list[str]) -> None:
    for node in nodes:
        if node.startswith("http:") and not is_loopback(URL(node)):
            raise ConfigError(f"{node} would get the token in plain text, although a TLS file is set: use https://")


def _stored_context(name: str | None, urls: list[str]) -> dict[str, Any]:
    folders = (os.environ.get("XDG_CONFIG_HOME", ""), os.path.expanduser("~/.config"))
    folder = next(filter(os.path.isabs, folders), None)
    stored = _read_contexts(Path(folder, "regent/contexts.json")) if folder else {}
    preferred = name or stored.get("current")
    matching: list[tuple[bool, bool, str, dict[str, Any]]] = [
        (candidate != preferred, not context.get("login"), candidate, context)
        for candidate, context in stored.get("contexts", {}).items()
        if set(urls) <= set(context.get("urls", ())) and (candidate == preferred or (urls and not name))
    ]
    if name and not matching:
        raise ConfigError(f"there is no context {name}{' with these URLs' * bool(urls)}: see `regent context list`")
    return min(matching)[-1] if matching else {}


def _read_contexts(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(read_private(path)))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"cannot read {path} ({error}): delete it and run `regent login`") from error


def read_private(path: Path) -> bytes:
    with path.open("rb") as file:
        info = os.fstat(file.fileno())
        if sys.platform != "win32" and (info.st_mode & 0o077 or info.st_uid not in (0, os.geteuid())):
            raise ConfigError(f"other users can read {path}: run chown and chmod 600 on it")
        return file.read()


def _tls(ca: StrPath | None, cert: StrPath | None, key: StrPath | None) -> ssl.SSLContext:
    if bool(cert) != bool(key):
        raise ConfigError("a client certificate requires its key: set both cert_file and key_file, or neither")
    for kind, file in {"CA": ca, "certificate": cert, "key": key}.items():
        if file and not os.path.exists(file):
            raise ConfigError(f"the {kind} file {file} does not exist")
    try:
        context = ssl.create_default_context(cafile=ca)
        if cert:
            context.load_cert_chain(cert, key)
    except OSError as error:
        names = ", ".join(str(file) for file in (ca, cert, key) if file)
        raise ConfigError(f"cannot load {names}: {error}") from error
    return context
