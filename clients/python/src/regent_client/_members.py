"""Learns the addresses of the members, so that an agent outlives the nodes that it was given.

The given addresses always stay. A member is added only after it has answered, because an agent behind a proxy would
otherwise wait for addresses that it can never reach. `members.rs` of the Rust client has the same rules.

Invariant: the token goes only to an address that is like the given ones, and has answered for the same cluster.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from typing import NoReturn

from yarl import URL

from ._config import is_loopback, parse_urls
from ._transport import Transport, backoff, log
from ._upkeep import Upkeep
from .errors import ConfigError, RegentError

# More members than a cluster can have.
MAX_MEMBERS = 16
ANSWER_TIMEOUT = 5.0
# Bounds of the delay before a member that has not answered is asked again.
INITIAL_BACKOFF = 1.0
MAX_BACKOFF = 60.0


class Members:
    def __init__(self, transport: Transport, upkeep: Upkeep) -> None:
        # Reaches the given and the learned nodes. It is replaced, not changed, because requests keep indexes into it.
        self.transport = transport
        self._given = transport.urls
        self._upkeep = upkeep
        self._cluster_id = ""
        self._announced: Sequence[str] = []
        self._changed = asyncio.Event()

    def announce(self, cluster_id: str, urls: Sequence[str]) -> None:
        self._cluster_id = cluster_id
        self._announced = urls
        self._changed.set()

    async def follow(self) -> NoReturn:
        """Checks the announced members. Runs as a task of its own, so that a silent member delays no keepalive."""
        delays = backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        delay: float | None = None
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._changed.wait()
                delays = backoff(INITIAL_BACKOFF, MAX_BACKOFF)
            self._changed.clear()
            announced = acceptable(self._given, self._announced)
            answers = await asyncio.gather(*map(self._is_member, announced))
            learned = [url for url, is_member in zip(announced, answers, strict=True) if is_member]
            if self._given + learned != self.transport.urls:
                log.info("learned the members of the cluster: %s", ", ".join(learned))
                self.transport = self.transport.with_urls(self._given + learned)
            is_stored = await self._upkeep.update(self.transport, self._announced)
            delay = None if all(answers) and is_stored else next(delays)

    async def _is_member(self, url: str) -> bool:
        if url in self.transport.urls:
            return True
        stranger = self.transport.with_urls([url]).without_token()
        try:
            version = await stranger.attempt(0, "GET", "/version", None, None, ANSWER_TIMEOUT)
        except RegentError as error:
            log.debug("member %s does not answer; asking again later: %s", url, error)
            return False
        return isinstance(version, dict) and version.get("clusterId") == self._cluster_id


def acceptable(given: Sequence[str], announced: Sequence[str]) -> list[str]:
    """Returns the new addresses that have the scheme of all given ones, and are on loopback exactly if those are.

    On another machine, the loopback address of a member leads to a stranger. And a given one may be a tunnel, which the
    token must not leave.
    """
    kinds = {_kind(url) for url in given}
    urls = []
    for text in announced[:MAX_MEMBERS]:
        with contextlib.suppress(ConfigError):
            urls += parse_urls([text])
    return [url for url in dict.fromkeys(urls) if url not in given and kinds == {_kind(url)}]


def _kind(url: str) -> tuple[str, bool]:
    return URL(url).scheme, is_loopback(URL(url))
