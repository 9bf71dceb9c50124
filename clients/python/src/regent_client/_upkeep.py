"""Keeps the stored CA and URLs of an enrolment current, because an agent outlives keys and nodes.

Invariant: a new CA comes only from a server that the stored one has certified. That file has no other certificate.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ._durable import store
from ._transport import Transport, log, route
from .errors import RegentError


@dataclass(frozen=True)
class Upkeep:
    urls_file: Path | None = None
    ca_file: Path | None = None

    async def update(self, transport: Transport, members: Sequence[str]) -> bool:
        """Stores a rotated CA, and the members that the transport uses. Returns False if a retry is needed."""
        try:
            if self.urls_file and (urls := sorted(set(transport.urls) & set(members))):
                await asyncio.to_thread(_store_urls, self.urls_file, urls)
            if self.ca_file:
                await _follow_rotation(self.ca_file, transport)
        except (RegentError, OSError) as error:
            log.warning("failed to update the data folder; retrying: %s", error)
            return False
        return True


def _store_urls(file: Path, urls: list[str]) -> None:
    if sorted(file.read_text().split()) != urls:
        store(file, "\n".join(urls))


async def _follow_rotation(file: Path, transport: Transport) -> None:
    ca = await transport.call("GET", route("cluster", "ca"))
    former = [entry["certificate"].split() for entry in ca["former"]]
    if (await asyncio.to_thread(file.read_text)).split() in former:
        await asyncio.to_thread(store, file, ca["certificate"])
        transport.config.reload_tls()
        log.info("stored the new CA of the cluster")
