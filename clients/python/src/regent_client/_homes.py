"""Persistent homes: the files of a user that outlive sessions. Each call returns the JSON of the API."""

from collections.abc import Sequence
from typing import Any

from ._transport import Transport, route


class AsyncHomes:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def get(self, name: str, *, user: str | None = None) -> dict[str, Any]:
        return dict(await self._transport.call("GET", route("homes", name, user=user)))

    async def list(self, *, user: str | None = None, agent: str | None = None) -> Sequence[dict[str, Any]]:
        homes, cursor = [], None
        while True:
            page = await self._transport.call("GET", route("homes", user=user, agent=agent, cursor=cursor))
            homes += page["homes"]
            if not (cursor := page.get("nextCursor")):
                return homes

    async def delete(self, name: str, *, user: str | None = None) -> dict[str, Any]:
        """Deletes a home with its files. Returns before they are gone. Raises `HomeInUse` while a session uses it.

        A request that may have been applied is not repeated, because it could hit a new home with this name.
        """
        return dict(await self._transport.call("DELETE", route("homes", name, user=user), once=True))
