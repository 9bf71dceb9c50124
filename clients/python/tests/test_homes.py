"""Copies from saves, against a scripted node."""

import io
import tarfile
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from regent_client import AsyncClient, errors


async def test_incomplete_copy_fails_and_keeps_the_earlier_one(tmp_path: Path) -> None:
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as writer:
        writer.addfile(tarfile.TarInfo("f"))

    async def export(_: web.Request) -> web.Response:
        return web.Response(body=archive.getvalue(), headers={"x-regent-skipped": "~/sparse: too large"})

    application = web.Application()
    application.router.add_get("/api/v1/homes/h/export", export)
    for name in ("tar", "file"):
        (tmp_path / name).write_bytes(b"earlier")
    async with Server(application) as server, AsyncClient(f"http://127.0.0.1:{server.port}", "token") as client:
        with pytest.raises(errors.SaveFailed, match=r"tar\.partial .* ~/sparse"):
            await client.homes.export("h", tmp_path / "tar", snapshot="s")
        with pytest.raises(errors.SaveFailed, match=r"file\.partial .* ~/sparse"):
            await client.homes.download("h", "f", tmp_path / "file")
    found = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    assert found == {"tar": b"earlier", "file": b"earlier", "tar.partial": archive.getvalue(), "file.partial": b""}
