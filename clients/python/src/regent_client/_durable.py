"""Writes the files of a data folder, which only their owner may read."""

import asyncio
import contextlib
import os
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

if sys.platform == "win32":
    import msvcrt
else:
    import fcntl

LOCK_INTERVAL = 0.05


@contextlib.asynccontextmanager
async def locked(file: Path) -> AsyncIterator[None]:
    """Waits until no other process holds the lock of this file, and holds it."""
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        while not _try_lock(descriptor):
            await asyncio.sleep(LOCK_INTERVAL)
        yield
    finally:
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    try:
        if sys.platform == "win32":
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        else:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def store(file: Path, text: str) -> None:
    """Replaces a file atomically and durably."""
    with _staged(file.parent, text.strip() + "\n") as temporary:
        temporary.replace(file)
    # The folder itself may be new.
    for folder in (file.parent, file.parent.parent):
        # Windows opens no folder, and the parent may belong to another user.
        with contextlib.suppress(PermissionError):
            descriptor = os.open(folder, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


@contextlib.contextmanager
def _staged(folder: Path, text: str) -> Iterator[Path]:
    """Yields a synced temporary file with mode 600."""
    descriptor, name = tempfile.mkstemp(dir=folder, prefix=".staged-")
    try:
        with open(descriptor, "wb") as file:
            file.write(text.encode())
            file.flush()
            os.fsync(descriptor)
        yield Path(name)
    finally:
        Path(name).unlink(missing_ok=True)
