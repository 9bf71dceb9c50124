"""Persistent homes: the files of a user that outlive sessions. Each call returns the JSON of the API."""

import asyncio
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import cast

from . import _archive, errors
from ._config import StrPath
from ._transport import Transport, read_chunk, route
from ._waiting import Waiter
from .records import HomeRecord, SavedFile, Snapshot

# Seconds without progress after which a call stops waiting.
PROGRESS_TIMEOUT = 600.0
# Header of an export whose save lacks files, or has earlier versions of them.
SKIPPED_HEADER = "X-Regent-Skipped"

# Receives each step of a save or a revert as text.
Progress = Callable[[str], object] | None


class AsyncHomes:
    def __init__(self, transport: Transport, waiter: Waiter) -> None:
        self._transport = transport
        self._waiter = waiter

    async def get(self, name: str, *, user: str | None = None) -> HomeRecord:
        return cast(HomeRecord, await self._transport.call("GET", route("homes", name, user=user)))

    async def list(self, *, user: str | None = None, agent: str | None = None) -> Sequence[HomeRecord]:
        return await self._transport.all_pages("homes", user=user, agent=agent)

    async def delete(self, name: str, *, user: str | None = None, now: bool = False) -> HomeRecord:
        """Moves a persistent or saved home to the trash for 7 days. Raises `HomeInUse` while it is used.

        With `now`, it is erased. Only an admin can erase a home that has a save.

        A request that may have been applied is not repeated, because it could hit a new home with this name.
        """
        target = route("homes", name, user=user, now=now or None)
        return cast(HomeRecord, await self._transport.call("DELETE", target, once=True))

    async def undelete(self, name: str, *, new: str | None = None, user: str | None = None) -> HomeRecord:
        """Takes a home out of the trash, under its former name or a `new` one."""
        target = route("homes", name, "undelete", user=user)
        return cast(HomeRecord, await self._transport.call("POST", target, {"name": new}))

    async def snapshot(
        self, name: str, snapshot: str | None, *, user: str | None = None, progress: Progress = None
    ) -> HomeRecord:
        """Saves a home now, and keeps that save if it has a name. Raises `SaveFailed` if it was not committed.

        Warns if the save lacks files, or if `clone` and `export` would use an earlier one because of `restoreExact`.
        """
        asked = await self._transport.call("POST", route("homes", name, "save", user=user), {"snapshot": snapshot})
        home = await self._finish(asked, progress, lambda home: home["saving"])
        if home["saveLost"]:
            raise errors.SaveFailed("the current files or their machine were lost before the save")
        if any(one["name"] == snapshot and one["partial"] for one in home["snapshots"]):
            raise errors.SaveFailed(f"the snapshot was made, but it lacks files: {home['skipped']}")
        if warning := home["saveError"] or home["skipped"]:
            warnings.warn(warning, stacklevel=2)
        if snapshot and all(one["name"] != snapshot for one in home["snapshots"]):
            raise errors.SaveFailed("the save has failed; try again")
        if asked["saving"] and asked["savedAt"] == home["savedAt"]:
            warnings.warn(f"files changed during the save; the last exact one is of {home['savedAt']}", stacklevel=2)
        return home

    async def revert(
        self, name: str, snapshot: str, *, user: str | None = None, progress: Progress = None
    ) -> HomeRecord:
        """Restores a snapshot, and restarts the session of the home. The current files become a new snapshot."""
        home = await self._transport.call("POST", route("homes", name, "revert", user=user), {"snapshot": snapshot})
        return await self._finish(home, progress, lambda home: home["transfer"] or home["saveError"])

    async def clone(self, name: str, new: str, *, snapshot: str | None = None, user: str | None = None) -> HomeRecord:
        """Creates the home `new` from a snapshot, or else from a new save."""
        if snapshot is None:
            await self.snapshot(name, None, user=user)
        body = {"name": new, "snapshot": snapshot}
        return cast(HomeRecord, await self._transport.call("POST", route("homes", name, "clone", user=user), body))

    async def export(self, name: str, local: StrPath, *, snapshot: str | None = None, user: str | None = None) -> None:
        """Writes a snapshot, or else a new save, to a tar file. The file gets its name when it is complete.

        If the save lacks files, the others stay in `LOCAL.partial`, and the call raises `SaveFailed`.
        """
        if snapshot is None:
            await self.snapshot(name, None, user=user)
        local = Path(local).expanduser()
        partial = Path(f"{local}.partial")
        try:
            target = route("homes", name, "export", snapshot=snapshot, user=user)
            async with await self._transport.download(target) as response:
                with partial.open("wb") as file:
                    while chunk := await read_chunk(response, PROGRESS_TIMEOUT):
                        await asyncio.to_thread(file.write, chunk)
            if SKIPPED_HEADER not in response.headers:
                partial.replace(local)
                return
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
        raise _incomplete(partial, response.headers[SKIPPED_HEADER])

    async def history(self, name: str, *, user: str | None = None) -> Sequence[Snapshot]:
        """Returns the automatic saves and the snapshots, newest first. Each `snapshot` argument takes their names."""
        history = await self._transport.call("GET", route("homes", name, "history", user=user))
        return cast(Sequence[Snapshot], history["saves"])

    async def list_files(
        self, name: str, path: str = "", *, snapshot: str | None = None, user: str | None = None
    ) -> Sequence[SavedFile]:
        """Lists a folder of a save, or else of the last one. Warns if it has more than the 10,000 listed entries."""
        target = route("homes", name, "files", path=path, snapshot=snapshot, user=user)
        folder = await self._transport.call("GET", target)
        if folder["total"] > len(folder["entries"]):
            warnings.warn(f"listed {len(folder['entries'])} of {folder['total']} entries", stacklevel=2)
        return cast(Sequence[SavedFile], folder["entries"])

    async def download(
        self,
        name: str,
        path: str,
        local: StrPath,
        *,
        snapshot: str | None = None,
        user: str | None = None,
        max_bytes: int = 4 << 30,
        max_files: int = 200_000,
    ) -> None:
        """Copies a file or folder of a save, or else of the last one, so that it has the path `local`.

        If the save lacks files, the copy gets the path `LOCAL.partial`, and the call raises `SaveFailed`.
        """
        if not path.strip("./"):
            raise ValueError("name a file or folder; `export` gets a whole home")
        target = route("homes", name, "export", path=path, snapshot=snapshot, user=user)
        async with await self._transport.download(target) as response:
            archive = _archive.Reader(lambda: read_chunk(response, PROGRESS_TIMEOUT), max_bytes)
            local = Path(local).expanduser()
            if SKIPPED_HEADER in response.headers:
                partial = Path(f"{local}.partial")
                await _archive.extract(archive, partial, max_files)
                raise _incomplete(partial, response.headers[SKIPPED_HEADER])
            await _archive.extract(archive, local, max_files)

    async def delete_snapshot(self, name: str, snapshot: str, *, user: str | None = None) -> None:
        await self._transport.call("DELETE", route("homes", name, "snapshots", snapshot=snapshot, user=user), once=True)

    async def _finish(
        self, home: HomeRecord, progress: Progress, is_open: Callable[[HomeRecord], object]
    ) -> HomeRecord:
        step = None

        def has_ended(latest: HomeRecord) -> bool:
            nonlocal step
            if not is_open(latest):
                return True
            if latest["saveError"]:
                raise errors.SaveFailed(latest["saveError"])
            if step != latest["transfer"]:
                step = latest["transfer"]
                timeout.reschedule(asyncio.get_running_loop().time() + PROGRESS_TIMEOUT)
                if progress and step:
                    progress(step)
            return False

        async with asyncio.timeout(None) as timeout:
            if has_ended(home):
                return home
            return await self._waiter.until(route("homes", home["name"], user=home["user"]), has_ended)


def _incomplete(partial: Path, skipped: str) -> errors.SaveFailed:
    return errors.SaveFailed(
        f"{partial} may be incomplete, because the save lacks files or has earlier versions of them: {skipped}"
    )
