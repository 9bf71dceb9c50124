"""Interprets the descriptions of files that a session sends."""

import errno
import posixpath
from tarfile import TarInfo

from .errors import UnsafeArchive


def file_or_link(path: str, entry: TarInfo | None) -> TarInfo:
    if entry and entry.isdir():
        raise IsADirectoryError(errno.EISDIR, "is a folder; use download or upload", path)
    if not entry or not (entry.isreg() or entry.issym()):
        raise UnsafeArchive(f"{path!r} is no regular file")
    return entry


def link_target(path: str, link: TarInfo) -> str:
    # The dot keeps a `~` in the link from being expanded.
    return posixpath.join(posixpath.dirname(path) or ".", link.linkname)
