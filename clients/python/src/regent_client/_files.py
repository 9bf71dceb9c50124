"""Interprets the descriptions of files that a session sends."""

import errno
import os
import posixpath
import stat
from dataclasses import dataclass
from datetime import UTC, datetime
from tarfile import TarInfo
from typing import Literal

from .errors import UnsafeArchive

# Works with coreutils and busybox. `//` ends an entry, because a name can contain line breaks.
STAT = ["stat", "-c", "%f %s %Y %n//", "--"]
STAT_END = b"//\n"

Kind = Literal["file", "folder", "link", "other"]
KINDS: dict[int, Kind] = {stat.S_IFREG: "file", stat.S_IFDIR: "folder", stat.S_IFLNK: "link"}


@dataclass(frozen=True)
class FileInfo:
    """An entry of a folder. For a link, it describes the link itself."""

    name: str
    kind: Kind
    size: int
    mode: int
    modified: datetime


def parse_stat(entry: bytes) -> FileInfo:
    bits, size, seconds, path = os.fsdecode(entry).split(" ", 3)
    name, mode = posixpath.basename(path.rstrip("/")), int(bits, 16)
    kind = KINDS.get(stat.S_IFMT(mode), "other")
    return FileInfo(name, kind, int(size), stat.S_IMODE(mode), datetime.fromtimestamp(int(seconds), UTC))


def file_or_link(path: str, entry: TarInfo | None) -> TarInfo:
    if entry and entry.isdir():
        raise IsADirectoryError(errno.EISDIR, "is a folder; use download or upload", path)
    if not entry or not (entry.isreg() or entry.issym()):
        raise UnsafeArchive(f"{path!r} is no regular file")
    return entry


def link_target(path: str, link: TarInfo) -> str:
    # The dot keeps a `~` in the link from being expanded.
    return posixpath.join(posixpath.dirname(path) or ".", link.linkname)
