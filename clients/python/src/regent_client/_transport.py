"""Sends requests, and retries them on other nodes.

Invariant: a request is repeated only if the cluster cannot apply it twice. That is the case if the earlier attempts
were certainly not applied, if the request is idempotent, or if it carries an idempotency key.
"""

import asyncio
import contextlib
import copy
import functools
import ipaddress
import json
import logging
import random
import secrets
import socket
import urllib.request
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from typing import Any, Literal, NamedTuple, NoReturn, Self, TypeVar
from urllib.parse import quote, urlencode

import aiohttp
from yarl import URL

from . import errors
from ._config import Config, is_loopback
from .errors import ApiError, RegentError, Unreachable

CONNECT_TIMEOUT = 2.0
# Short enough that a frozen node leaves time for the next one.
ATTEMPT_TIMEOUT = 6.0
# Timeout of opening a stream. A node waits up to 30 s for a session that it wakes.
OPEN_TIMEOUT = 45.0
MAX_ROUNDS_WITHOUT_CONNECTION = 4
MAX_PROBLEM_BYTES = 1 << 20
# Results of OpenSSL for a certificate that no trusted CA has signed: X509_V_ERR_UNABLE_TO_GET_ISSUER_CERT and others.
UNKNOWN_ISSUER_CODES = (2, 7, 18, 19, 20, 21)
# Each request in flight needs a connection, and a process often may have only 1,024 open files.
MAX_SHORT_REQUESTS = 64
# Senders use the same few URLs for each command.
MAX_CACHED_URLS = 256
# The most records that a node returns in one page.
PAGE_SIZE = 1000

T = TypeVar("T")
Kind = Literal["read", "write", "once"]
WebSocket = aiohttp.ClientWebSocketResponse
log = logging.getLogger("regent_client")
_to_ascii_json = json.JSONEncoder(separators=(",", ":")).encode
_to_unicode_json = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


class NotConnected(Unreachable):
    """The node certainly did not receive the request."""


class Answer(NamedTuple):
    record: Any
    headers: Mapping[str, str]


class Transport:
    def __init__(self, config: Config, timeout: float) -> None:
        self.urls = config.urls
        self.timeout = timeout
        # Index of the node that answered last.
        self.preferred = 0
        self._headers = {"Authorization": f"Bearer {config.token}"} if config.token else {}
        # Copies of this transport share it, so all of them see a reloaded CA.
        self.config = config
        self._proxies = [_proxy(url) for url in self.urls]
        self._pools: dict[asyncio.AbstractEventLoop, tuple[_Pool, AsyncGenerator[_Pool, None]]] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _options(self, node: int) -> dict[str, Any]:
        return {"ssl": self.config.tls or True, "proxy": self._proxies[node]}

    def with_urls(self, urls: list[str]) -> Self:
        """Returns a transport to other nodes, which shares the connections of this one."""
        other, preferred = copy.copy(self), self.urls[self.preferred]
        other.urls = urls
        other.preferred = urls.index(preferred) if preferred in urls else 0
        other._proxies = [_proxy(url) for url in urls]
        return other

    def with_headers(self, headers: Mapping[str, str]) -> Self:
        other = copy.copy(self)
        other._headers = {**self._headers, **headers}
        return other

    def without_token(self) -> Self:
        other = copy.copy(self)
        other._headers = {}
        return other

    def prefer_after(self, url: str) -> None:
        if url in self.urls:
            self.preferred = (self.urls.index(url) + 1) % len(self.urls)

    async def call(self, method: str, target: str, body: object = None, *, once: bool = False) -> Any:
        key = new_key() if method == "POST" else None
        return await self.retry(
            lambda node: self.attempt(node, method, target, body, key, min(ATTEMPT_TIMEOUT, self.timeout)),
            "once" if once else "read" if method == "GET" else "write",
        )

    async def all_pages(self, *segments: str, **query: object) -> list[Any]:
        """Returns the records of a list. A page has them under the last segment of its path."""
        records, cursor = [], None
        while True:
            page = await self.call("GET", route(*segments, **query, limit=PAGE_SIZE, cursor=cursor))
            records += page[segments[-1]]
            if not (cursor := page.get("nextCursor")):
                return records

    async def retry(self, attempt: Callable[[int], Awaitable[T]], kind: Kind, *, extra_time: float = 0) -> T:
        """Asks one node after the other until one succeeds, the error is permanent, or the timeout is over."""
        deadline = now() + self.timeout + extra_time
        maybe_applied, rounds_without_connection = False, 0
        answer: ApiError | None = None
        for delay in backoff():
            failures = []
            for node in self.nodes():
                try:
                    result = await attempt(node)
                except RegentError as error:
                    maybe_applied |= kind != "read" and is_maybe_applied(error)
                    if not is_retryable(error):
                        if maybe_applied and isinstance(error, errors.Busy):
                            raise errors._outcome_unknown(f"the request may have been applied: {error}") from error
                        raise
                    log.debug("request to %s failed: %s", self.urls[node], error)
                    failures.append(error)
                    # The answer of a node has a code, and explains more than that of a proxy.
                    if isinstance(error, ApiError) and (error.code or answer is None or not answer.code):
                        answer = error
                    self.preferred = (node + 1) % len(self.urls)
                    if now() >= deadline or (maybe_applied and kind == "once"):
                        deadline = 0
                        break
                    # All nodes have the same leader, so the next one is overloaded too.
                    if pause := overload_delay(error):
                        delay = pause
                        break
                else:
                    self.preferred = node
                    return result
            connected = [error for error in failures if not isinstance(error, NotConnected)]
            rounds_without_connection = 0 if connected else rounds_without_connection + 1
            if now() + delay >= deadline or rounds_without_connection == MAX_ROUNDS_WITHOUT_CONNECTION:
                break
            await asyncio.sleep(delay)
        if answer and answer not in failures:
            failures.insert(0, answer)
        reasons = "; ".join(map(str, failures))
        if maybe_applied:
            raise errors._outcome_unknown(f"the request may have been applied: {reasons}")
        raise answer or Unreachable(f"no node answered; check the URLs: {reasons}")

    def nodes(self) -> list[int]:
        return [(self.preferred + offset) % len(self.urls) for offset in range(len(self.urls))]

    async def attempt(self, node: int, method: str, target: str, body: object, key: str | None, timeout: float) -> Any:
        return (await self.answer(node, method, target, body, key, timeout)).record

    async def answer(
        self, node: int, method: str, target: str, body: object, key: str | None, timeout: float
    ) -> Answer:
        headers = dict(self._headers)
        if key:
            headers["Idempotency-Key"] = key
        data = None
        if body is not None:
            headers["Content-Type"] = "application/json"
            data = to_json(body)
        # Not `open` and `_exchange`: their layers would add a tenth to the processor time of a command.
        try:
            url, http = _url(self.urls[node], target), (await self._pool()).http
            async with (
                asyncio.timeout(timeout),
                http.request(method, url, headers=headers, data=data, **self._options(node)) as response,
            ):
                content = await response.read()
        except (TimeoutError, aiohttp.ClientError) as error:
            self._raise_unreachable(node, error)
        try:
            return Answer(json.loads(content) if content else None, response.headers)
        except ValueError:
            raise errors._from_response(self.urls[node], response.status, content) from None

    async def open(
        self, node: int, method: str, target: str, timeout: float | None, headers: Mapping[str, str], **body: Any
    ) -> aiohttp.ClientResponse:
        """Returns a successful response before its body is read."""
        async with self._exchange(node, timeout):
            url, http = _url(self.urls[node], target), (await self._pool()).http
            return await http.request(method, url, headers={**self._headers, **headers}, **self._options(node), **body)

    async def download(self, target: str, headers: Mapping[str, str] | None = None) -> aiohttp.ClientResponse:
        return await self.retry(lambda node: self.open(node, "GET", target, OPEN_TIMEOUT, headers or {}), "read")

    async def websocket(self, target: str, kind: Literal["read", "once"], silence: float | None) -> WebSocket:
        return await self.retry(lambda node: self.open_websocket(node, target, OPEN_TIMEOUT, silence), kind)

    async def open_websocket(
        self, node: int, target: str, timeout: float, silence: float | None, *, autoping: bool = True
    ) -> WebSocket:
        async with self._exchange(node, timeout):
            websocket: WebSocket = await (await self._pool()).websockets.ws_connect(
                _url(self.urls[node], target),
                headers=self._headers,
                timeout=aiohttp.ClientWSTimeout(ws_receive=silence, ws_close=None),
                autoping=autoping,
                **self._options(node),
            )
            return websocket

    @contextlib.asynccontextmanager
    async def _exchange(self, node: int, timeout: float | None) -> AsyncGenerator[None, None]:
        try:
            async with asyncio.timeout(timeout):
                yield
        except (TimeoutError, aiohttp.ClientError) as error:
            self._raise_unreachable(node, error)

    def _raise_unreachable(self, node: int, error: Exception) -> NoReturn:
        if isinstance(error, TimeoutError):
            raise Unreachable(f"{self.urls[node]} did not answer in time") from None
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            raise NotConnected(f"{self.urls[node]}: {self._explain(error.certificate_error)}") from error
        raise Unreachable(f"the connection to {self.urls[node]} broke: {type(error).__name__}") from error

    def _explain(self, rejection: Exception) -> str:
        if getattr(rejection, "verify_code", None) not in UNKNOWN_ISSUER_CODES:
            return f"the certificate of the node is not accepted: {getattr(rejection, 'verify_message', rejection)}"
        remedy = "set ca_file or REGENT_CA_FILE to the cluster's ca.pem"
        if self.config.ca_file:
            return f"the CA in {self.config.ca_file} has not signed the certificate of the node; {remedy}"
        return f"no CA file is set, and the CAs of this system have not signed the certificate of the node; {remedy}"

    async def _pool(self) -> "_Pool":
        loop = asyncio.get_running_loop()
        # `shutdown_asyncgens` closes the pool, and some callers use their loop again afterwards.
        if loop not in self._pools or self._pools[loop][0].http.closed:
            for closed in [other for other in list(self._pools) if other.is_closed()]:
                self._pools.pop(closed, None)
            owner = _own_pool()
            self._pools[loop] = await anext(owner), owner
        return self._pools[loop][0]

    async def short_requests(self) -> asyncio.Semaphore:
        """Returns the limit for requests that callers may make by the thousand, and that a node answers immediately."""
        return (await self._pool()).short_requests

    async def close(self) -> None:
        if entry := self._pools.pop(asyncio.get_running_loop(), None):
            await entry[1].aclose()


class _Pool(NamedTuple):
    http: aiohttp.ClientSession
    # Never reuses a connection. If an idle one were broken, nothing would show that no program was started.
    websockets: aiohttp.ClientSession
    short_requests: asyncio.Semaphore


# Keeps the garbage collector from finalising a pool before its owner has closed it.
_open_pools: dict[_Pool, asyncio.AbstractEventLoop] = {}


async def _own_pool() -> AsyncGenerator[_Pool, None]:
    """Owns the connections of one event loop. asyncio closes the generator when it is collected or the loop ends."""

    def session(force_close: bool) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, force_close=force_close),
            timeout=aiohttp.ClientTimeout(connect=CONNECT_TIMEOUT),
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=[_classify],
        )

    async with session(False) as http, session(True) as websockets:
        pool = _Pool(http, websockets, asyncio.Semaphore(MAX_SHORT_REQUESTS))
        _open_pools[pool] = asyncio.get_running_loop()
        try:
            yield pool
        finally:
            del _open_pools[pool]


async def close_all_pools() -> None:
    for pool, loop in list(_open_pools.items()):
        if loop is asyncio.get_running_loop():
            await pool.http.close()
            await pool.websockets.close()


async def _classify(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Raises the errors of this package, so that aiohttp neither repeats a request nor follows a redirect."""
    node = request.url.origin()
    try:
        response = await send(request)
    except aiohttp.ClientConnectorCertificateError:
        raise  # the transport knows the CA file, and explains it
    except aiohttp.ClientHttpProxyError as error:  # its text contains the password of the proxy
        raise NotConnected(f"{node}: the proxy answered {error.status}; check HTTPS_PROXY and NO_PROXY") from None
    except aiohttp.ClientConnectorError as error:
        raise NotConnected(f"{node}: {error}") from error
    except aiohttp.ConnectionTimeoutError:
        raise NotConnected(f"{node} accepted no connection in time") from None
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise Unreachable(f"the connection to {node} broke: {error}") from error
    if response.status < 300:
        return response
    async with response:
        body = b""
        while len(body) < MAX_PROBLEM_BYTES and (chunk := await response.content.readany()):
            body += chunk
    raise errors._from_response(str(node), response.status, body)


def is_retryable(error: RegentError) -> bool:
    if not isinstance(error, ApiError):
        return isinstance(error, Unreachable)
    if not error.code:
        return error.status >= 500
    if overload_delay(error):
        return True
    return error.status in (503, 504) and error.code not in ("no_agents_available", "leases_frozen")


def overload_delay(error: RegentError) -> float:
    """Returns the seconds that an overloaded cluster asks to wait, plus up to as many again. Zero for other errors."""
    asked_ms: int = error.problem.get("retryAfterMs", 0) if isinstance(error, ApiError) else 0
    return asked_ms / 1000 * random.uniform(1, 2)


def is_maybe_applied(error: RegentError) -> bool:
    if not isinstance(error, ApiError):
        return not isinstance(error, NotConnected)
    return error.status in (500, 504) if error.code else error.status >= 500


def route(*segments: str, **query: object) -> str:
    """Returns the path and query of a request. Omits parameters that are `None` or `False`; repeats lists."""
    if invalid := {"", ".", ".."}.intersection(segments):
        raise ValueError(f"{invalid.pop()!r} is not a valid name")
    given = {k: "true" if v is True else v for k, v in query.items() if v is not None and v is not False}
    path = _path(segments)
    return f"{path}?{urlencode(given, doseq=True)}" if given else path


@functools.lru_cache(MAX_CACHED_URLS)
def _path(segments: tuple[str, ...]) -> str:
    return "/".join(["/api/v1", *(quote(segment, safe="") for segment in segments)])


@functools.lru_cache(MAX_CACHED_URLS)
def _url(node: str, target: str) -> URL:
    return URL(node + target, encoded=True)


def backoff(initial: float = 0.05, maximum: float = 1.0) -> Iterator[float]:
    """Yields delays with full jitter."""
    while True:
        yield random.uniform(0, initial)
        initial = min(initial * 2, maximum)


def to_json(value: object) -> bytes:
    """Returns the shortest JSON, because the limits of payloads and results count the text as it is sent."""
    # The encoder for ASCII takes half the time, and its text is as short unless it has an escape.
    text = _to_ascii_json(value)
    if "\\" in text and "\\u" in text:
        text = _to_unicode_json(value)
    return text.encode(errors="backslashreplace")


def new_key() -> str:
    return secrets.token_hex(16)


def now() -> float:
    return asyncio.get_running_loop().time()


async def read_chunk(response: aiohttp.ClientResponse, silence: float | None = None) -> bytes:
    """Returns the next bytes of a body, or none at its end."""
    try:
        async with asyncio.timeout(silence):
            return await response.content.readany()
    except TimeoutError:
        raise errors.StreamError(f"the response of {response.url.origin()} made no progress for {silence} s") from None
    except (aiohttp.ClientError, OSError) as error:
        raise errors.StreamError(f"the response of {response.url.origin()} is incomplete: {error!r}") from error


async def close_websocket(websocket: WebSocket, timeout: float) -> None:
    """Closes the connection even if the node reads nothing more."""
    connection = websocket.get_extra_info("socket")
    try:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(websocket.close(), timeout)
    finally:
        if connection:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def _proxy(node: str) -> str | None:
    """Reads the proxy variables. As for the command line, `NO_PROXY` may list networks, and loopback is direct."""
    url, proxies = URL(node), urllib.request.getproxies()
    proxy = proxies.get(url.scheme)
    if not proxy or is_loopback(url) or urllib.request.proxy_bypass(f"{url.host}:{url.port}"):
        return None
    for network in proxies.get("no", "").split(","):
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(url.host or "") in ipaddress.ip_network(network.strip(), strict=False):
                return None
    return proxy if "://" in proxy else f"http://{proxy}"
