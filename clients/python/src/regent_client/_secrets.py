"""Secrets: values that sessions get as variables. No call returns a value."""

from collections.abc import Sequence
from typing import Literal, cast

from ._transport import Transport, route
from .records import SecretRecord

# The caller's own secrets, or those of templates, which need the role operator.
Scope = Literal["user", "templates"]


class AsyncSecrets:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    async def set(self, name: str, value: str, *, scope: Scope = "user") -> SecretRecord:
        """Creates a secret of up to 64 KiB, or replaces its value. Sessions get it at their next start.

        A value of one line loses the line breaks after it, as on the command line.
        """
        line = value.rstrip("\r\n")
        if "\n" not in line:  # programs reject a private key without its final line break
            value = line
        target = route("secrets", name, scope=scope)
        return cast(SecretRecord, await self._transport.call("PUT", target, {"value": value}))

    async def list(self, *, scope: Scope = "user") -> Sequence[SecretRecord]:
        return await self._transport.all_pages("secrets", scope=scope)

    async def delete(self, name: str, *, scope: Scope = "user") -> None:
        """Deletes a secret. Sessions that refer to it keep running, but cannot start again without it."""
        await self._transport.call("DELETE", route("secrets", name, scope=scope))
