"""Tar streams of files.

A session chooses every byte of a download. `tarfile` therefore only decodes single headers: its reader has no limits,
and its extraction follows links. Invariant: `extract` creates nothing outside its target, and no link that leads out.
"""

import asyncio
import errno
import json
import os
import shutil
import stat
import tarfile
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from pathlib import Path

from ._transport import log
from .errors import StreamError, UnsafeArchive, _from_response

BLOCK = 512
CHUNK_BYTES = 1 << 20
FIRST_CHUNK_BYTES = 64 << 10
# A smaller file is written without a thread, which would take longer than the write.
MIN_THREAD_BYTES = 64 << 10
MAX_EXTENDED_HEADER_BYTES = 64 << 10
MAX_RESULT_BYTES = 16 << 10
MAX_DEPTH = 128
# Names stay in memory until the end, so longer ones count as several entries.
NAME_CHARS_PER_ENTRY = 512
END = bytes(2 * BLOCK)
# A chunk of only zeros becomes a hole, so that a sparse file stays small.
HOLE = bytes(CHUNK_BYTES)


class Reader:
    """Reads the entries of a stream in order. All bytes count against `max_bytes`, also those of headers."""

    def __init__(self, read: Callable[[], Awaitable[bytes]], max_bytes: int) -> None:
        self._read = read
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._received = 0
        self._tail = b""

    async def next(self) -> tarfile.TarInfo | None:
        """Returns the next entry. The content of a regular file must be read before the next call."""
        extended: dict[str, str] = {}
        while any(block := await self._take(BLOCK)):
            try:
                entry = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
                if entry.type in b"LKxg" and 0 <= entry.size <= MAX_EXTENDED_HEADER_BYTES:
                    extended |= _extended_header(entry.type, b"".join([part async for part in self.content(entry)]))
                    continue
                entry.name = extended.get("path", entry.name)
                entry.linkname = extended.get("linkpath", entry.linkname)
                entry.size = int(extended.get("size", entry.size))
            except (tarfile.TarError, ValueError) as error:
                raise UnsafeArchive(f"the archive has an invalid header: {error}") from error
            if entry.size < 0 or entry.type not in b"\x0001234567" or "sparse" in extended:
                raise UnsafeArchive(f"the archive has an unsupported entry: {entry.name!r}")
            return entry
        # The result follows the archive.
        while await self._receive():
            self._buffer.clear()
        return None

    async def content(self, entry: tarfile.TarInfo) -> AsyncGenerator[bytes, None]:
        for start in range(0, entry.size, CHUNK_BYTES):
            yield await self._take(min(entry.size - start, CHUNK_BYTES))
        await self._take(-entry.size % BLOCK)

    async def _take(self, count: int) -> bytes:
        while len(self._buffer) < count:
            if not await self._receive():
                raise StreamError("the archive is incomplete")
        taken = bytes(memoryview(self._buffer)[:count])
        del self._buffer[:count]
        return taken

    async def _receive(self) -> bool:
        await asyncio.sleep(0)  # a fast sender must not starve other tasks, such as renewals
        self._buffer += (chunk := await self._read())
        self._received += len(chunk)
        if self._received > self._max_bytes:
            raise StreamError(f"the archive has more than {self._max_bytes} bytes: raise max_bytes")
        self._tail = (self._tail + chunk[-MAX_RESULT_BYTES:])[-MAX_RESULT_BYTES:]
        if not chunk:
            _check_result(self._tail.rpartition(b"\0")[2])
        return bool(chunk)


def _check_result(result: bytes) -> None:
    """Handles the JSON that the node appends after the last NUL byte: a list of notes, or a problem."""
    if result.startswith(b"[") and result != b"[]":
        log.warning("notes of the download: %r", result.decode(errors="replace"))
    elif result not in (b"", b"[]"):
        try:
            status = json.loads(result)["status"]
        except (ValueError, KeyError, TypeError):
            raise StreamError("the archive is incomplete") from None
        raise _from_response("the session", status, result)


def _extended_header(kind: bytes, data: bytes) -> dict[str, str]:
    if kind in b"LK":
        return {"path" if kind == b"L" else "linkpath": os.fsdecode(data.partition(b"\0")[0])}
    fields = {}
    while data and kind == b"x":
        digits = data.partition(b" ")[0]
        if not len(digits) < (length := int(digits)) <= len(data):
            raise ValueError("a record has a wrong length")
        name, _, value = os.fsdecode(data[len(digits) + 1 : length - 1]).partition("=")
        if name in ("path", "linkpath", "size") or name.startswith("GNU.sparse"):
            fields["sparse" if "." in name else name] = value
        data = data[length:]
    return fields


async def extract(archive: Reader, target: Path, max_files: int) -> None:
    """Stores the file or folder of an archive as `target`, completely or not at all. Replaces only a regular file."""
    if os.path.lexists(target) and not stat.S_ISREG(target.lstat().st_mode):
        raise FileExistsError(f"{target} exists and is no regular file: name the file or folder to create")
    staging = tempfile.mkdtemp(prefix=".regent-", dir=target.parent)
    try:
        await _extract_into(archive, os.path.join(staging, "new"), max_files)
        Path(staging, "new").replace(target)
    finally:
        await asyncio.to_thread(shutil.rmtree, staging)


async def _extract_into(archive: Reader, root: str, max_files: int) -> None:
    top: list[str] | None = None
    links: list[tuple[Path, str]] = []
    folders: list[tuple[Path, int]] = []

    # Returns no `Path`, whose creation would take a tenth of the time for a small file.
    def locate(name: str) -> str:
        parts = [part for part in name.split("/") if part not in ("", ".")]
        is_odd = name.startswith("/") or ".." in parts or "\0" in name or (os.name == "nt" and set(name) & set("\\:"))
        if is_odd or len(parts) > MAX_DEPTH or parts[: len(top or ())] != top:
            raise UnsafeArchive(f"the archive has the invalid path {name!r}")
        return os.sep.join([root, *parts[len(top or ()) :]])

    try:
        count = 0
        while entry := await archive.next():
            count += 1 + len(entry.name + entry.linkname) // NAME_CHARS_PER_ENTRY
            if count > max_files:
                raise StreamError(f"the archive has more than {max_files} entries: raise max_files")
            if top is None:
                top = [part for part in entry.name.split("/") if part not in ("", ".")]
            path = locate(entry.name)
            # Links are created last and nothing is overwritten, so no path leads through a link.
            if entry.isdir():
                os.mkdir(path)
                folders.append((Path(path), entry.mode))
            elif entry.isreg():
                await _store(archive, entry, path)
            elif entry.islnk():
                os.link(locate(entry.linkname), path)
            elif entry.issym() and _stays_inside(entry.linkname, len(Path(path).relative_to(root).parts) - 1):
                links.append((Path(path), entry.linkname))
            elif path == root:
                raise UnsafeArchive(f"{entry.name!r} is a link or a special file: name a regular file or a folder")
            else:
                log.warning("skipped %r: a special file, or a link that leads out of the folder", entry.name)
        if top is None:
            raise UnsafeArchive("the archive is empty")
        if not all(link.parent.is_dir() for link, _ in links):
            raise UnsafeArchive("the archive has a link outside its folders")
        for link, destination in links:
            link.symlink_to(destination)
        for folder, mode in folders:
            folder.chmod(folder.stat().st_mode & (mode & 0o755 | 0o700))
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EPERM):
            raise  # a local cause, such as a full disk
        raise UnsafeArchive(f"cannot create an entry of the archive: {error}") from error


async def _store(archive: Reader, entry: tarfile.TarInfo, path: str) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, entry.mode & 0o755 | 0o600), "wb") as file:
        async for chunk in archive.content(entry):
            if entry.size < MIN_THREAD_BYTES:
                file.write(chunk)
            elif HOLE.startswith(chunk):
                file.truncate(file.seek(len(chunk), os.SEEK_CUR))
            else:
                await asyncio.to_thread(file.write, chunk)


def _stays_inside(link: str, depth: int) -> bool:
    """Allows `..` only at the start. After a name, which may be another link, its effect is unknown."""
    parts = [part for part in link.split("/") if part not in ("", ".")]
    ups = parts.count("..")
    is_plain = bool(link) and not link.startswith("/") and not set(link) & set("\0\\:")
    return is_plain and ups <= depth and parts[:ups] == [".."] * ups


async def pack_bytes(name: str, data: bytes, mode: int) -> AsyncGenerator[bytes, None]:
    yield _header(name, tarfile.REGTYPE, mode, time.time(), len(data))
    for start in range(0, len(data), CHUNK_BYTES):
        yield data[start : start + CHUNK_BYTES]
    yield bytes(-len(data) % BLOCK) + END


async def pack_path(name: str, source: Path) -> AsyncGenerator[bytes, None]:
    """Packs a file or folder. Follows a link only if it is `source` itself."""
    # One step of a thread for each chunk: a step for each file would take longer than most files.
    chunks = _in_chunks(_pack_entries(name, os.path.realpath(source)))
    while chunk := await asyncio.to_thread(next, chunks, b""):
        yield chunk


def _in_chunks(parts: Iterator[bytes]) -> Iterator[bytes]:
    """Joins small parts. The first chunks are smaller, so that the session can begin to extract."""
    joined, size, limit = [], 0, FIRST_CHUNK_BYTES
    for part in parts:
        joined.append(part)
        size += len(part)
        if size >= limit:
            yield b"".join(joined)
            joined, size, limit = [], 0, min(2 * limit, CHUNK_BYTES)
    yield b"".join(joined)


def _pack_entries(name: str, source: str) -> Iterator[bytes]:
    pending = [(name, source)]
    while pending:
        name, path = pending.pop()
        info = os.lstat(path)
        if stat.S_ISDIR(info.st_mode):
            yield _header(name, tarfile.DIRTYPE, info.st_mode, info.st_mtime)
            pending += [(f"{name}/{child}", os.path.join(path, child)) for child in os.listdir(path)]
        elif stat.S_ISLNK(info.st_mode):
            yield _header(name, tarfile.SYMTYPE, info.st_mode, info.st_mtime, link=os.readlink(path))
        elif stat.S_ISREG(info.st_mode):
            with open(path, "rb", buffering=0) as file:
                yield _header(name, tarfile.REGTYPE, info.st_mode, info.st_mtime, left := info.st_size)
                while left:
                    if not (chunk := file.read(min(left, CHUNK_BYTES))):
                        raise OSError(f"{path} became shorter during the upload")
                    left -= len(chunk)
                    yield chunk
            yield bytes(-info.st_size % BLOCK)
        else:
            log.warning("skipped %s: a special file", path)
    yield END


def _header(name: str, kind: bytes, mode: int, mtime: float, size: int = 0, link: str = "") -> bytes:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.mtime, entry.size, entry.linkname = kind, mode & 0o777, int(mtime), size, link
    return entry.tobuf(tarfile.GNU_FORMAT)
