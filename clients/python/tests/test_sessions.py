import asyncio
import inspect
import os
import socket
import subprocess
import tarfile
import typing
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import UnionType

import pytest
from cluster import PATIENCE, Cluster, trash_of, until

import regent_client
from regent_client import AsyncClient, Client, ExecResult, Session, errors, records
from regent_client._logs import Position

ECHO = """
import socket
server = socket.create_server(("127.0.0.1", 8080))
print("listening", flush=True)
while True:
    with server.accept()[0] as client:
        client.sendall(client.makefile("rb").read())
"""


@pytest.mark.parametrize(
    "name", ["Client", "Connection", "Homes", "Job", "Leadership", "Process", "Secrets", "Session", "Sessions"]
)
def test_blocking_class_has_the_methods_of_the_asyncio_one(name: str) -> None:
    blocking, other = getattr(regent_client, name), getattr(regent_client, f"Async{name}")
    for member, value in vars(other).items():
        if not member.startswith("_") or (member, name) == ("__init__", "Client"):
            counterpart = getattr(blocking, member)
            assert not callable(value) or inspect.signature(counterpart) == inspect.signature(value)


def test_exec_passes_words_input_and_settings(session: Session) -> None:
    assert session.record["agentId"] == "sandbox"
    odd = "a b&c=%20+ü\n'"
    script = 'printf %s "$1$V"; pwd >&2; exit 3'
    result = session.exec(["sh", "-c", script, "sh", odd], cwd="/tmp", env={"V": odd})
    assert result == ExecResult(3, 2 * odd.encode(), b"/tmp\n")
    data = os.urandom(20 << 20)
    assert session.exec(["cat"], stdin=data).stdout == data
    assert session.exec(["cat"], stdin=b"").exit_code == 0
    assert session.exec(["true"], stdin=data).exit_code == 0
    assert session.exec(["no-such-program"]).exit_code == 127
    assert session.exec(["sleep", "600"], timeout=0.2).exit_code == 124
    with pytest.raises(errors.StreamError, match="more than 1000 bytes"):
        session.exec(["yes"], max_bytes=1000)
    with pytest.raises(TypeError, match="text or bytes"):
        session.exec(["cat"], stdin=1)  # type: ignore[arg-type]
    with pytest.raises(errors.InvalidRequest):
        session.exec([])
    with pytest.raises(ValueError, match="stdin"):
        session.exec(["echo", "x" * 100_000])


def test_run_takes_a_script_and_returns_text(session: Session) -> None:
    assert session.run(r"cat; printf '\377' >&2; exit 3", stdin="ü") == ExecResult(3, "ü", "\ufffd")
    with pytest.raises(errors.CommandFailed, match="code 3\nbroken") as failed:
        session.run("echo half; echo broken >&2; exit 3", check=True)
    assert (failed.value.exit_code, failed.value.stdout) == (3, "half\n")


def test_long_script_keeps_its_input_and_leaves_no_file(session: Session) -> None:
    text = "ü $HOME `'\"\\\n" * 50_000
    script = f"/bin/cat << 'END'\n{text}END\n/bin/cat; exit 3"
    assert session.run(script, stdin="input", env={"PATH": "/none"}) == ExecResult(3, text + "input", "")
    assert "regent-script" not in session.run("ls /tmp").stdout


def test_streamed_program_takes_signals_and_ends_with_the_block(session: Session) -> None:
    with session.exec_stream(["cat"], stdin=True) as process:
        process.write(b"one")
        assert next(iter(process)) == ("stdout", b"one")
        process.signal("SIGTERM")
        assert (list(process), process.exit_code) == ([], 143)
    with session.exec_stream(["sh", "-c", "echo $$; exec sleep 600"]) as process:
        pid = next(iter(process)).data.decode().strip()
    until(lambda: session.exec(["test", "-e", f"/proc/{pid}"]).exit_code)


def test_job_runs_while_its_output_is_not_read(session: Session) -> None:
    job = session.spawn(r"head -c 40M /dev/zero; touch written; printf 'a\303'; cat; exit 3", stdin=True)
    until(lambda: session.run("test -e written").exit_code == 0)
    assert job.wait(0) is None
    text = job.read()
    assert "were dropped" in text[:50] and len(text) < 5 << 20
    until(lambda: text.endswith("a") or job.read().endswith("a"))
    job.write(b"\274")  # completes the character
    job.write_eof()
    assert (job.wait(), job.read(), job.read()) == (3, "ü", "")
    job.kill()


def test_job_ends_by_kill_or_with_its_client(cluster: Cluster, session: Session) -> None:
    with Client(cluster.urls, cluster.token) as client:
        remote = client.sessions.get(session.name)
        detached = int(remote.run("nohup sleep 600 > log 2>&1 & echo $!").stdout)
        killed, left = (remote.spawn("sleep 600 & echo $!; wait") for _ in range(2))
        children = [int(until(job.read)) for job in (killed, left)]
        killed.kill()
        assert killed.wait() == 137
    with pytest.raises(errors.StreamError):
        left.wait()
    until(lambda: all(session.run(f"kill -0 {child}").exit_code for child in children))
    session.run(f"kill {detached}", check=True)


def test_threads_and_forked_children_share_a_client(session: Session) -> None:
    with ThreadPoolExecutor(8) as pool:
        outputs = pool.map(lambda number: int(session.exec(["echo", str(number)]).stdout), range(16))
        assert list(outputs) == list(range(16))
    if (child := os.fork()) == 0:
        try:
            session.refresh()
            os._exit(session.exec(["sh", "-c", "exit 7"]).exit_code)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    session.refresh()


def test_folder_returns_unchanged(session: Session, tmp_path: Path) -> None:
    source = tmp_path / "source"
    (source / ("long" * 40) / "empty").mkdir(parents=True, mode=0o700)
    for name, size in {"-dash": 0, "ü \n*": 512, os.fsdecode(b"\xff"): 1, "large": (3 << 20) + 1}.items():
        (source / name).write_bytes(os.urandom(size))
    (source / "large").chmod(0o755)
    (source / "link").symlink_to("large")
    session.upload(source, "a/b/copy")
    session.download("a/b/copy", tmp_path / "copy")
    subprocess.run(["diff", "-r", "--no-dereference", source, tmp_path / "copy"], check=True)
    assert os.access(tmp_path / "copy/large", os.X_OK)
    assert session.read_file("a/b/copy/link") == (source / "large").read_bytes()
    session.exec(["ln", "large", "hard"], cwd="a/b/copy")
    session.download("a/b/copy/.", tmp_path / "again")
    assert (tmp_path / "again/hard").read_bytes() == (source / "large").read_bytes()


def test_forked_child_does_not_delete_the_session(client: Client) -> None:
    with client.sessions.create("workspace") as session:
        if (child := os.fork()) == 0:
            try:
                session.__exit__()  # as `sys.exit` does
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        session.refresh()
        assert session.state == "running"


def test_tilde_means_the_home(session: Session, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    session.write_file("~/tilde/f", b"x")
    assert session.exec(["test", "-e", "~"]).exit_code == 1
    session.download("~/tilde", "~/local")
    session.upload("~/local", "~/back")
    assert session.read_file("~/back/f") == (tmp_path / "local/f").read_bytes() == b"x"
    assert session.run("cat f $HOME/back/f", cwd="~/tilde").stdout == "xx"


def test_write_keeps_modes_and_links(session: Session) -> None:
    session.write_file("script", bytes(20 << 20), mode=0o700)
    session.exec(["ln", "-s", "script", "alias"])
    for path in ("script", "alias"):
        session.write_file(path, f"#!/bin/sh\necho {path}; stat -c %a script".encode())
        assert session.exec(["./script"]).stdout == f"{path}\n700\n".encode()
    session.write_file("script", b"", mode=0o600)
    session.write_file("plain", b"")
    assert session.run("stat -c %a script plain").stdout == "600\n644\n"


def test_files_are_listed_described_and_removed(session: Session) -> None:
    names = ["\n a\n", "*", "-rf", ".hidden", "ü'"]
    for name in names:
        session.write_file(f"-/{name}", "ü", mode=0o640)
    session.run("mkdir empty; ln -s empty link; mkfifo pipe; touch -d @86400 .hidden", cwd="./-", check=True)
    files = session.list_files("-")
    kinds = dict.fromkeys(names, "file") | {"empty": "folder", "link": "link", "pipe": "other"}
    assert [(file.name, file.kind) for file in files] == sorted(kinds.items())
    assert files == [session.stat(f"~/-/{file.name}") for file in files]
    hidden = session.stat("-/.hidden")
    assert (hidden.size, hidden.mode, hidden.modified.timestamp()) == (2, 0o640, 86400)
    assert session.list_files("-/link") == []
    session.remove("-/*")
    session.remove("-/link", recursive=True)
    with pytest.raises(errors.CommandFailed, match="directory"):
        session.remove("-")
    with pytest.raises(ValueError, match="empty"):
        session.remove("", recursive=True)
    assert {file.name for file in session.list_files("-")} == kinds.keys() - {"*", "link"}
    session.remove("-", recursive=True)
    for call in (session.list_files, session.stat, session.remove):
        with pytest.raises(errors.NotFound, match="file_not_found"):
            call("-")


def test_remove_of_a_link_with_a_slash_keeps_its_target(session: Session) -> None:
    session.run("mkdir target; touch target/kept; ln -s target shortcut", check=True)
    session.remove("shortcut/", recursive=True)
    assert session.run("ls -d shortcut target/*").stdout == "target/kept\n"


def test_file_errors_name_their_cause(session: Session, tmp_path: Path) -> None:
    session.write_file("/tmp/new/a&b #?.txt", b"content")
    assert session.read_file("/tmp/new/a&b #?.txt") == b"content"
    with pytest.raises(errors.StreamError, match="max_bytes"):
        session.read_file("/tmp/new/a&b #?.txt", max_bytes=3)
    with pytest.raises(TypeError, match="text or bytes"):
        session.write_file("f", 1)  # type: ignore[arg-type]
    with pytest.raises(IsADirectoryError):
        session.read_file("/tmp/new")
    with pytest.raises(errors.NotFound, match="file_not_found"):
        session.read_file("missing")
    with pytest.raises(errors.ApiError, match="Read-only"):
        session.write_file("/usr/f", bytes(8 << 20))
    with pytest.raises(FileNotFoundError):
        session.upload(tmp_path / "missing", "f")
    with pytest.raises(OSError, match="became shorter"):
        session.upload("/sys/class/net/lo/mtu", "f")  # its size is a page, and its content a line
    session.exec(["sh", "-c", "mkdir part && seq 99999 > part/a && echo > part/b && chmod 0 part/b"])
    with pytest.raises(errors.Forbidden, match="part/b"):
        session.download("part", tmp_path / "part")
    assert not list(tmp_path.iterdir())
    session.exec(["ln", "-s", "loop", "loop"])
    with pytest.raises(OSError, match="too many links"):
        session.read_file("loop")


def test_ports_carry_both_directions_and_their_ends(session: Session) -> None:
    with pytest.raises(errors.PortUnreachable), session.connect(1):
        pass
    with pytest.raises(errors.PortUnreachable), session.forward(1, wait=0.2):
        pass
    with session.forward(1, wait=None) as port, pytest.raises(ConnectionResetError):  # noqa: SIM117
        with socket.create_connection(("127.0.0.1", port)) as refused:
            refused.recv(1)
    data = os.urandom(8 << 20)
    with session.exec_stream(["python3", "-c", ECHO]) as server:
        next(iter(server))
        with session.connect(8080) as connection:
            connection.write(data)
            connection.write_eof()
            assert b"".join(iter(connection.read, b"")) == data
        with session.forward(8080) as port, socket.create_connection(("127.0.0.1", port)) as local:
            local.sendall(data)
            local.shutdown(socket.SHUT_WR)
            assert b"".join(iter(lambda: local.recv(1 << 20), b"")) == data


def test_link_opens_a_port_without_a_token(session: Session, monkeypatch: pytest.MonkeyPatch) -> None:
    session.write_file("site/index.html", "page")
    with session.exec_stream("python3 -m http.server 8081", cwd="site"), session.forward(8081, wait=PATIENCE):
        link, resolve = session.link(8081), socket.getaddrinfo
        # Browsers resolve the names below `localhost` themselves.
        monkeypatch.setattr(socket, "getaddrinfo", lambda _, *others: resolve("127.0.0.1", *others))
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
        with browser.open(link) as page:
            assert page.read() == b"page"


def test_life_cycle(client: Client) -> None:
    with client.sessions.create("workspace", name="cycle", tags=["cycle"], idle_timeout="1h", memory="64Mi") as session:
        assert (session.state, session.record["idleTimeout"]) == ("running", "1h")
        assert [found.name for found in client.sessions.list(tag="cycle")] == ["cycle"]
        with pytest.raises(errors.SessionExists):
            client.sessions.create("workspace", name="cycle")
        session.hibernate()
        session.wait("hibernated")
        session.wake()
        session.wait()
        session.restart()
        session.wait()
    session.wait("terminated")
    session.delete()
    with pytest.raises(errors.WrongState):
        session.exec(["true"])
    with pytest.raises(errors.SessionEnded):
        session.wait()


def test_no_argument_overrides_another_one(client: Client) -> None:
    conflicts: list[dict[str, typing.Any]] = [
        {"idle_timeout": "1h", "idleTimeout": "2h"},
        {"lifetime": 60, "maxSessionDuration": "2h"},
        {"memory": "64Mi", "resources": {"memory": "128Mi"}},
    ]
    for arguments in conflicts:
        with pytest.raises(ValueError, match="only one"):
            client.sessions.create("workspace", **arguments)
    with client.sessions.create("workspace", memory="64Mi", resources={"cpu": "2"}) as session:
        assert (session.record["resources"]["memory"], session.record["resources"]["cpu"]) == ("64Mi", "2")


def test_cluster_ends_a_forgotten_session(client: Client) -> None:
    extended = client.sessions.create("workspace", lifetime=3600)
    assert extended.record["maxSessionDuration"] == "1h"
    forgotten = client.sessions.create("workspace", lifetime=3, wait=False)
    forgotten.wait("terminated")
    assert "maximum duration" in forgotten.record["reason"]
    extended.set_lifetime(1)
    assert extended.record["maxSessionDuration"] not in ("1s", "2s", "3s"), "the limit includes the age"
    extended.wait("terminated")


def test_session_is_not_mistaken_for_a_later_one(client: Client) -> None:
    with client.sessions.create("workspace", name="reused") as first:
        pass
    first.wait("terminated")
    with client.sessions.create("workspace", name="reused") as second:
        assert second.id != first.id
        for call in (
            first.wait,
            first.logs,
            first.restart,
            lambda: first.run("true"),
            lambda: first.read_file("f"),
            lambda: first.remove("f"),
            lambda: list(first.follow_logs()),
        ):
            with pytest.raises(errors.NotFound, match=r"later session|with id"):
                call()
        first.delete()
        second.refresh()
        assert second.state == "running"
    second.wait("terminated")
    # A session that is deleted in the queue has never run, whatever earlier sessions with its name did.
    third = client.sessions.create(
        "workspace", name="reused", wait=False, placement={"region": "moon"}, when_full="queue"
    )
    third.delete()
    with pytest.raises(errors.SessionEnded):
        third.wait()


def test_persistent_home_outlives_its_sessions(client: Client) -> None:
    with client.sessions.create("workspace", home="notes") as first:
        first.write_file("f", b"kept")
        assert (first.home, client.homes.get("notes")["session"]) == ("notes", first.name)
        with pytest.raises(errors.HomeInUse):
            client.sessions.create("workspace", home="notes")
        with pytest.raises(errors.HomeInUse):
            client.homes.delete("notes")
    first.wait("terminated")
    with client.sessions.create("workspace", home="notes") as second:
        assert second.read_file("f") == b"kept"
    second.wait("terminated")
    assert client.homes.delete("notes")["state"] == "trashed"
    assert client.homes.undelete("notes")["state"] == "persistent"
    assert client.homes.delete("notes", now=True)["state"] == "deleting"
    until(lambda: all(home["name"] != "notes" for home in client.homes.list()))


def test_only_a_with_block_or_erase_skips_the_trash(client: Client) -> None:
    sessions = deleted, erased, block = [client.sessions.create("workspace") for _ in range(3)]
    for session in sessions:
        session.write_file("f", b"kept")
    deleted.delete()
    erased.delete(erase=True)
    with block:
        pass
    for session in sessions:
        session.wait("terminated")
    assert trash_of(client, erased.name) == trash_of(client, block.name) == []
    [home] = trash_of(client, deleted.name)
    client.homes.undelete(home, new="undeleted")
    with client.sessions.create("workspace", home="undeleted") as later:
        assert later.read_file("f") == b"kept"


def test_snapshots_keep_earlier_files(client: Client, tmp_path: Path) -> None:
    with client.sessions.create("workspace", home="draft") as session:
        session.write_file("f", b"one")
        steps: list[str] = []
        client.homes.snapshot("draft", "first", progress=steps.append)
        assert steps[0].startswith("saving")
        session.write_file("f", b"second")
        client.homes.clone("draft", "fork")
        client.homes.revert("draft", "first")
        session.wait()
        assert session.read_file("f") == b"one"
        client.homes.export("fork", tmp_path / "fork.tar")
        with tarfile.open(tmp_path / "fork.tar") as archive:
            assert archive.getmember("f").size == len(b"second")
        newest = next(save["name"] for save in client.homes.history("draft") if save["name"].startswith("auto-"))
        assert "f" in [entry["name"] for entry in client.homes.list_files("draft", snapshot=newest)]
        client.homes.download("draft", "f", tmp_path / "f", snapshot="first")
        assert (tmp_path / "f").read_bytes() == b"one"
        client.homes.delete_snapshot("draft", "first")
        with pytest.raises(errors.NotFound, match="snapshot_not_found"):
            client.homes.revert("draft", "first")
        session.exec(["mkdir", "-p", "deep/" * 300])
        with pytest.raises(errors.SaveFailed, match="~/deep"):
            client.homes.snapshot("draft", "broken")


def test_export_of_a_save_that_lacks_files_fails(client: Client, tmp_path: Path) -> None:
    with client.sessions.create("workspace", home="lacking") as session:
        session.exec(["mkdir", "-p", "deep/" * 300])
        with pytest.warns(UserWarning, match="~/deep"), pytest.raises(errors.SaveFailed, match="may be incomplete"):
            client.homes.export("lacking", tmp_path / "home.tar")
    assert os.listdir(tmp_path) == ["home.tar.partial"]


def has_type(value: typing.Any, expected: typing.Any) -> bool:
    origin, arguments = typing.get_origin(expected), typing.get_args(expected)
    if typing.is_typeddict(expected) and isinstance(value, dict):
        for field, kind in typing.get_type_hints(expected).items():
            assert has_type(value[field], kind) if field in value else field in expected.__optional_keys__, field
        return True
    if origin in (typing.Union, UnionType):
        return any(has_type(value, kind) for kind in arguments)
    if origin is list:
        return all(has_type(item, arguments[0]) for item in value)
    return expected is typing.Any or type(value) is (origin or expected)


@pytest.mark.parametrize(("value", "stored"), [(" a \r\n\n", " a "), ("a\nb\n\n", "a\nb\n\n")])
def test_secret_becomes_a_variable(client: Client, value: str, stored: str) -> None:
    secret = client.secrets.set("key", value)
    assert has_type(secret, records.SecretRecord)
    assert (client.secrets.list(), client.secrets.list(scope="templates")) == ([secret], [])
    with client.sessions.create("sleep", secrets={"API_KEY": "key"}) as session:
        found = session.run('printf %s "$API_KEY"').stdout
    client.secrets.delete("key")
    assert found == stored
    with pytest.raises(errors.ApiError, match="secret key does not exist"):
        client.sessions.create("sleep", secrets={"API_KEY": "key"})


def test_records_have_their_declared_types(client: Client) -> None:
    with client.sessions.create("workspace", home="typed") as session:
        assert has_type(session.record, records.SessionRecord)
        assert has_type(client.homes.snapshot("typed", "first"), records.HomeRecord)
    ended = client.sessions.create("shell", args=["true"])
    ended.wait("terminated")
    assert ended.record["exit"] and has_type(ended.record, records.SessionRecord)


def test_restart_can_empty_the_home(client: Client) -> None:
    with client.sessions.create("workspace") as session:
        session.write_file("f", b"")
        session.restart(empty_home=True)
        session.wait()
        assert session.exec(["test", "-e", "f"]).exit_code == 1


def test_restart_updates_template_and_size(cluster: Cluster, client: Client) -> None:
    sizes = [{"name": name, "resources": {"memory": memory}} for name, memory in [("s", "64Mi"), ("m", "128Mi")]]
    cluster.template("sized", command=["sleep", "600"], sizes=sizes)
    with client.sessions.create("sized", size="m", gpu=0) as session:
        cluster.template("sized", command=["sleep", "601"], sizes=sizes)
        session.refresh()
        assert session.record["outdated"]
        session.restart(update=True)
        session.wait()
        assert (session.record["outdated"], session.record["size"]) == (False, "m")
        session.restart(size="s")
        session.wait()
        assert session.record["resources"]["memory"] == "64Mi"


def test_failed_program_explains_itself(client: Client) -> None:
    session = client.sessions.create("shell", args=["echo broken; exit 3"], wait=False)
    assert b"".join(session.follow_logs()) == session.logs() == b"broken\n"
    with pytest.raises(errors.SessionEnded, match=r"(?s)failed.*3.*broken"):
        session.wait()
    completed = client.sessions.create("shell", args=["true"])
    completed.wait("terminated")
    completed.wait()


def test_errors_have_the_class_of_their_code(client: Client, cluster: Cluster) -> None:
    with pytest.raises(errors.NotFound, match="template_not_found"):
        client.sessions.create("missing")
    with pytest.raises(errors.NoAgentsAvailable):
        client.sessions.create("workspace", placement={"region": "moon"})
    with pytest.raises(errors.InvalidRequest, match="idleTimeuot"):
        client.sessions.create("workspace", idle_timeuot="1h")
    with pytest.raises(errors.InvalidRequest):
        client.sessions.get("../users")
    with pytest.raises(errors.Unauthenticated, match="regent login"):
        Client(cluster.urls, "wrong").sessions.list()


async def test_abandoned_create_leaves_no_session(cluster: Cluster) -> None:
    async with AsyncClient(cluster.urls, cluster.token) as client, client.events("session") as events:
        queued = {"placement": {"region": "moon"}, "whenFull": "queue"}
        with pytest.raises(TimeoutError, match="did not run"):
            await client.sessions.create("workspace", name="late", timeout=0.1, **queued)  # type: ignore[arg-type]
        creating = asyncio.create_task(client.sessions.create("workspace", name="cancelled", **queued))  # type: ignore[arg-type]
        await anext(event async for event in events if event.subject == "cancelled")
        creating.cancel()
        await asyncio.wait([creating])
        assert [(await client.sessions.get(name)).state for name in ("late", "cancelled")] == ["terminated"] * 2


def test_log_continues_at_every_position() -> None:
    lines = [(1, "one\n"), (2, "two\n"), (2, "three\n"), (3, "\n"), (4, "four")]
    log = "".join(f"2026-01-01T00:00:0{second}.000000000Z {text}" for second, text in lines).encode()
    for end in range(len(log) + 1):
        position = Position()
        first = b"".join(position.feed(log[index : index + 1]) for index in range(end))
        assert first + position.feed(log[log.index(position.reconnect().encode()) :]) == b"one\ntwo\nthree\n\nfour"
