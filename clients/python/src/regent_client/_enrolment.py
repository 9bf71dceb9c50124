"""Exchanges a join token for the token of an agent, and keeps that in a data folder.

Invariants: the secret of a long join token goes only to a server with the CA that it names. The agent's token is the
last file to be stored, so a folder that has it is complete.
"""

import hashlib
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from . import _config, _join_token
from ._config import JOIN_TOKEN_PREFIX, Config, StrPath, parse_urls
from ._durable import locked, store
from ._transport import Transport, route
from ._upkeep import Upkeep
from .errors import ApiError, ConfigError, NotFound, Unauthenticated

TOKEN_FILE = "token"
LOCK_FILE = "token.lock"
PENDING_FILE = "token.pending"
# These two exist only after a long join token. The Rust client has the same files.
URLS_FILE = "cluster-urls"
CA_FILE = "cluster-ca.pem"

Urls = str | Sequence[str] | None
# The keys are `ca`, `cert` and `key`.
TlsFiles = Mapping[str, StrPath | None]


@dataclass(frozen=True)
class Login:
    """Arguments for a client."""

    urls: Urls
    token: str = field(repr=False)
    ca_file: StrPath | None
    upkeep: Upkeep = field(default_factory=Upkeep)


async def enroll(
    agent_id: str, join_token: str | None, data: StrPath, urls: Urls, files: TlsFiles, timeout: float
) -> Login:
    folder = Path(data).absolute()
    try:
        if not (folder / TOKEN_FILE).exists():
            join = await _prepare(folder, join_token, urls, files["ca"])
            config = _config.resolve(join.urls, join.token, None, **{**files, "ca": join.ca_file})
            # Another replica with this folder may be making the exchange.
            async with locked(folder / LOCK_FILE):
                if not (folder / TOKEN_FILE).exists():
                    await _exchange(agent_id, folder, config, timeout)
        return _with_stored_cluster(folder, Login(urls, _stored_token(folder), files["ca"]))
    except OSError as error:
        raise ConfigError(f"cannot use the data folder {folder}: {error}") from error


async def _prepare(folder: Path, join_token: str | None, urls: Urls, ca_file: StrPath | None) -> Login:
    """Stores the cluster that a join token names, and returns the login for the exchange."""
    # Terminals and mail programs break long lines, and editors add a byte order mark.
    word = "".join((join_token or "").removeprefix("\ufeff").split())
    if not word:
        raise ConfigError(
            f"{folder} has no token of the agent yet: pass a join token from `regent token create --join`"
        )
    if not word.isascii() or not word.isprintable():
        raise ConfigError("the join token has characters that no token has: read its file as UTF-8, or copy it again")
    folder.mkdir(0o700, parents=True, exist_ok=True)
    if JOIN_TOKEN_PREFIX not in word:
        # An attempt with a long token may have left it.
        (folder / URLS_FILE).unlink(missing_ok=True)
        return Login(urls, word, ca_file)

    token = _join_token.parse(word)
    nodes = parse_urls(urls or token.urls)
    store(folder / CA_FILE, await _join_token.find_ca(token, nodes))
    store(folder / URLS_FILE, "\n".join(token.urls))
    return Login(nodes, token.secret, folder / CA_FILE)


async def _exchange(agent_id: str, folder: Path, config: Config, timeout: float) -> None:
    # The secret is stored before the request, because a lost response must not lock the agent out.
    pending = folder / PENDING_FILE
    if not pending.exists():
        store(pending, f"regent_{secrets.token_hex(32)}")
    secret = pending.read_text().strip()
    header = {"X-Regent-Token-Hash": hashlib.sha256(secret.encode()).hexdigest()}
    async with Transport(config, timeout) as transport:
        try:
            created = await transport.with_headers(header).call("POST", route("agents", agent_id, "token"))
            # A node that does not know the header generates the token.
            secret = created.get("token") or secret
        except ApiError as error:
            # An earlier attempt may have used the join token.
            if not await _is_accepted(transport, agent_id, secret):
                if not isinstance(error, Unauthenticated):
                    raise
                remedy = f"create a new one with `regent token create --join agent:{agent_id}`"
                message = f"the join token has expired, is used up, or is for another cluster: {remedy}"
                raise ConfigError(message) from error
    store(folder / TOKEN_FILE, secret)
    pending.unlink()


async def _is_accepted(transport: Transport, agent_id: str, secret: str) -> bool:
    try:
        await transport.with_headers({"Authorization": f"Bearer {secret}"}).call("GET", route("agents", agent_id))
    except NotFound:
        pass
    except Unauthenticated:
        return False
    return True


def _with_stored_cluster(folder: Path, login: Login) -> Login:
    """Completes the arguments of the caller with the nodes and the CA of a long join token."""
    if not (folder / URLS_FILE).exists():
        return login
    urls = login.urls or (folder / URLS_FILE).read_text().split()
    # Only what the client uses is kept current.
    upkeep = Upkeep(
        urls_file=None if login.urls else folder / URLS_FILE, ca_file=None if login.ca_file else folder / CA_FILE
    )
    return Login(urls, login.token, login.ca_file or folder / CA_FILE, upkeep)


def _stored_token(folder: Path) -> str:
    if token := _config.read_private(folder / TOKEN_FILE).decode(errors="replace").strip():
        return token
    raise ConfigError(f"{folder / TOKEN_FILE} is empty: delete it, and pass a new join token")
