"""Writes the files of a data folder, which only their owner may read."""

import contextlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path


def store(file: Path, text: str) -> None:
    """Replaces a file atomically and durably."""
    with staged(file.parent, text.strip() + "\n") as temporary:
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
def staged(folder: Path, text: str) -> Iterator[Path]:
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
