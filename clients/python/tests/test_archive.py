"""Archives of a hostile session."""

import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from regent_client._archive import END, Reader, extract
from regent_client.errors import StreamError, UnsafeArchive

FILE, FOLDER, LINK, HARD_LINK = tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE


def entry(name: str, kind: bytes = FILE, link: str = "", data: bytes = b"", size: int = 0, mode: int = 0o644) -> bytes:
    info = tarfile.TarInfo(name)
    info.type, info.linkname, info.size, info.mode = kind, link, size or len(data), mode
    return info.tobuf(tarfile.GNU_FORMAT) + data + bytes(-len(data) % 512)


async def store(archive: bytes, target: Path, max_bytes: int = 1 << 20) -> None:
    source = io.BytesIO(archive)

    async def read() -> bytes:
        return source.read(700)

    await extract(Reader(read, max_bytes), target, 200)


TOP = entry("d", FOLDER)
HOSTILE = {
    "parent": TOP + entry("d/../../outside/f"),
    "parent as first entry": entry("../outside/f"),
    "absolute": entry("/tmp/f"),
    "second top": TOP + entry("outside/f"),
    "file through a link": TOP + entry("d/l", LINK, "../../outside") + entry("d/l/f"),
    "file in place of a link": TOP + entry("d/l", LINK, "f") + entry("d/l"),
    "link through a link": TOP + entry("d/l", LINK, ".") + entry("d/l/m", LINK, "../outside"),
    "hard link to the outside": TOP + entry("d/h", HARD_LINK, "../outside/secret"),
    "hard link to a link": TOP + entry("d/l", LINK, "x") + entry("d/h", HARD_LINK, "d/l"),
    "hard link to a folder": TOP + entry("d/h", HARD_LINK, "d"),
    "only a link": entry("d", LINK, "outside"),
    "only a device": entry("d", tarfile.CHRTYPE),
    "no top folder": entry("d") + entry("d/f"),
    "negative size": TOP + entry("d/f", size=-1000),
    "huge size": TOP + entry("d/f", size=1 << 60),
    "too large": TOP + entry("d/f", data=bytes(2 << 20)),
    "too many": TOP + b"".join(entry(f"d/{number}") for number in range(200)),
    "too many long names": TOP + b"".join(entry(f"d/{number}", LINK, "x/" * 2000) for number in range(30)),
    "too deep": b"".join(entry("d/" * depth, FOLDER) for depth in range(1, 150)),
    "name too long": TOP + entry("d/" + "n" * 300),
    "huge name": entry("x", tarfile.GNUTYPE_LONGNAME, size=1 << 40),
    "endless names": entry("x", tarfile.GNUTYPE_LONGNAME, data=b"d") * 2000,
    "sparse": TOP + entry("d/f", tarfile.GNUTYPE_SPARSE),
    "pax path": TOP + entry("x", tarfile.XHDTYPE, data=b"21 path=../outside/f\n") + entry("d/f"),
    "pax NUL": TOP + entry("x", tarfile.XHDTYPE, data=b"14 path=d/a\0b\n") + entry("d/f"),
    "pax length 0": entry("x", tarfile.XHDTYPE, data=b"0 path=a\n") + TOP,
    "pax negative size": entry("x", tarfile.XHDTYPE, data=b"13 size=-512\n") + entry("d"),
    "garbage": b"x" * 512,
    "empty": b"",
}


@pytest.mark.parametrize("case", HOSTILE)
async def test_hostile_archive_leaves_nothing(case: str, tmp_path: Path) -> None:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/secret").touch()
    with pytest.raises((UnsafeArchive, StreamError)):
        await store(HOSTILE[case] + END, tmp_path / "copy")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["outside", "secret"]


async def test_links_that_lead_out_and_special_bits_are_dropped(tmp_path: Path) -> None:
    archive = TOP + entry("d/s", FOLDER, mode=0o1000) + entry("d/run", mode=0o6777) + entry("d/p", tarfile.FIFOTYPE)
    links = {"s/up": "..", "s/run": "../run", "a": "/etc", "b": "../x", "c": "s/up/..", "s/e": "../../x"}
    await store(archive + b"".join(entry(f"d/{name}", LINK, to) for name, to in links.items()) + END, tmp_path / "d")
    assert sorted(os.listdir(tmp_path / "d")) == ["run", "s"]
    assert sorted(os.listdir(tmp_path / "d/s")) == ["run", "up"]
    assert stat.S_IMODE((tmp_path / "d/run").stat().st_mode) & ~0o755 == 0
    assert stat.S_IMODE((tmp_path / "d/s").stat().st_mode) == 0o700


async def test_only_a_complete_file_replaces_a_regular_file(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("old")
    (tmp_path / "link").symlink_to("f")
    archive = entry("f", data=b"new") + END
    with pytest.raises(StreamError):
        await store(archive[:1024], tmp_path / "f")
    for existing in (tmp_path / "link", tmp_path):
        with pytest.raises(FileExistsError):
            await store(archive, existing)
    assert (tmp_path / "f").read_text() == "old"
    await store(archive, tmp_path / "f")
    assert (tmp_path / "f").read_text() == "new"


async def test_long_runs_of_zeros_become_holes(tmp_path: Path) -> None:
    data = bytes(4 << 20) + b"middle" + bytes(4 << 20)
    await store(entry("f", data=data) + END, tmp_path / "f", max_bytes=16 << 20)
    assert (tmp_path / "f").read_bytes() == data
    assert (tmp_path / "f").stat().st_blocks * 512 < 2 << 20
