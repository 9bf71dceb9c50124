"""Times each feature through REST, the command line, Python and Rust, on a small and on a large input.

    just bench-surface [--rounds N] [--scale FACTOR] [--only WORD]

The interfaces take turns on one cluster of three nodes, and each result is checked. Times are medians, after one round that
warms up. Those of the command line exclude the start of each command, which is the time of `regent version`.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import simulated_agents
from dev_cluster import DevCluster, until
from interfaces import CommandLine, Python, Rest, Rust
from regent_client import Client

# No interface may take longer than this multiple of the fastest.
GOAL = 1.5
LEASE_TTL = 30
ACTIONS = {"count": "wc -c", "slow": "sleep 0.7; echo 0"}
LOG_LINE_BYTES = 100
FILE_BYTES = 1000


@dataclass
class Call:
    """One run of a job. `check` gets its result, and cleans up. Neither that nor the preparation is timed."""

    method: str
    arguments: tuple[object, ...]
    check: Callable[[Any], bool]


class Bench:
    """The cluster, and the agents, sessions and files that rows need."""

    def __init__(self, regent: str, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder, self.cleanup = folder, cleanup
        self.dev = cleanup.enter_context(DevCluster.start(regent, folder / "dev", "--stale-after", "30s"))
        self.url, self.token = self.dev.file["nodes"][0]["http"], self.dev.file["admin_token"]
        self.variables = os.environ | {"REGENT_URL": self.url, "REGENT_TOKEN": self.token, "REGENT_LOG": "warn"}
        self.cli = CommandLine(regent, self.variables)
        self.last_session = ""
        self.names = (f"n{number}" for number in itertools.count())
        for name, command in {"idle": ["sleep", "9999"], "script": ["sh", "-c"]}.items():
            self.dev.api("PUT", f"templates/{name}", {"metadata": {"name": name}, "spec": {"command": command}})

    def start(self, *command: str | Path, **options: Any) -> subprocess.Popen[str]:
        process = self.cleanup.enter_context(subprocess.Popen(command, text=True, **options))
        self.cleanup.callback(process.terminate)
        return process

    def fleet(self, size: int) -> str:
        """Starts simulated agents. Returns their label, which is also the id of the first one."""
        label = next(self.names)
        names = [label, *(f"{label}-{number}" for number in range(1, size))]
        arguments = (self.dev, names, {"fleet": label}, LEASE_TTL)
        agents = multiprocessing.Process(target=simulated_agents.main, args=arguments)
        agents.start()
        self.cleanup.callback(agents.terminate)
        until(lambda: all(map(self.dev.is_online, names)), 0.1)
        return label

    def served_agent(self) -> str:
        name = next(self.names)
        (actions := self.folder / name).mkdir()
        for action, script in ACTIONS.items():
            (actions / action).write_text(f"#!/bin/sh\n{script}\n")
            (actions / action).chmod(0o755)
        self.dev.api("POST", "agents/register", {"agentId": name})
        variables = self.variables | {"REGENT_TOKEN": self.dev.api("POST", f"agents/{name}/token")["token"]}
        self.start(self.cli.regent, "agent", "serve", name, "--actions", actions, env=variables)
        return name

    def session(self, script: str = "") -> str:
        """Replaces the last session by one with a home of the same name, and waits for the end of its script."""
        if self.last_session:
            self.cli.delete(self.last_session)
        self.last_session = name = next(self.names)
        body = {"template": "script", "name": name, "home": name, "args": [f"{script}\n: > done; sleep 9999"]}
        self.dev.api("POST", "sessions?wait=60s", body)
        self.shell(name, "until rm done 2> /dev/null; do sleep 0.1; done")
        return name

    def shell(self, session: str, script: str) -> bytes:
        return self.cli.run("session", "exec", session, "--", "sh", "-c", script)

    def files(self, count: int, size: int) -> Path:
        folder = self.folder / next(self.names)
        for number in range(count):
            (folder / str(number // 100)).mkdir(parents=True, exist_ok=True)
            (folder / str(number // 100) / str(number)).write_bytes(os.urandom(size))
        return folder

    def state_of(self, session: str) -> str:
        return self.dev.api("GET", f"sessions/{session}")["state"]


def command(bench: Bench, size: int) -> Callable[[], Call]:
    agent = bench.fleet(1)
    return lambda: Call("command", (agent, "greet", "x" * size), lambda result: result == agent)


def served_command(bench: Bench, size: int) -> Callable[[], Call]:
    agent = bench.served_agent()
    return lambda: Call("command", (agent, "count", "x" * size), lambda result: int(result) >= size)


def slow_command(bench: Bench) -> Callable[[], Call]:
    agent = bench.served_agent()
    return lambda: Call("command", (agent, "slow", 0), lambda result: int(result) == 0)


def rollout(bench: Bench, size: int) -> Callable[[], Call]:
    fleet = bench.fleet(size)
    return lambda: Call("rollout", (fleet,), lambda results: results == size)


def apply(bench: Bench, count: int) -> Callable[[], Call]:
    (folder := bench.folder / next(bench.names)).mkdir()
    names = [f"{folder.name}-{number}" for number in range(count)]

    def prepare() -> Call:
        version = next(bench.names)
        for name in names:
            manifest = {"kind": "Template", "metadata": {"name": name}, "spec": {"command": ["echo", version]}}
            (folder / f"{name}.json").write_text(json.dumps(manifest))
        return Call("apply", (str(folder),), lambda _: version in str(bench.dev.api("GET", f"templates/{names[-1]}")))

    return prepare


def lease(bench: Bench, job: str) -> Callable[[], Call]:
    return lambda: Call(job, ("bench",), lambda _: bench.dev.request("GET", "/api/v1/leases/bench").status == 404)


def start(bench: Bench) -> Callable[[], Call]:
    def runs(name: str) -> bool:
        state = bench.state_of(name)
        bench.cli.delete(name)
        return state == "running"

    return lambda: Call("start", (name := next(bench.names),), lambda _: runs(name))


def delete(bench: Bench) -> Callable[[], Call]:
    def prepare() -> Call:
        bench.cli.start(name := next(bench.names))
        return Call("delete", (name,), lambda _: bench.state_of(name) == "terminated")

    return prepare


def execute(bench: Bench) -> Callable[[], Call]:
    session = bench.session()
    return lambda: Call("execute", (session,), lambda output: output == len("hello\n"))


def logs(bench: Bench, lines: int) -> Callable[[], Call]:
    session = bench.session(f"yes {'x' * (LOG_LINE_BYTES - 1)} | head -n {lines}")
    return lambda: Call("logs", (session,), lambda size: size == lines * LOG_LINE_BYTES)


def upload(bench: Bench, count: int, size: int) -> Callable[[], Call]:
    session, local = bench.session(), str(bench.files(count, size))

    def prepare() -> Call:
        bench.shell(session, "rm -rf copy; mkdir copy; sync")
        copied = "find copy -type f -exec cat {} + | wc -c"
        return Call("upload", (session, local, "copy"), lambda _: int(bench.shell(session, copied)) == count * size)

    return prepare


def download(bench: Bench, count: int, size: int) -> Callable[[], Call]:
    session, local = bench.session(), bench.folder / next(bench.names)
    bench.cli.upload(session, str(bench.files(count, size)), "files")

    def is_complete(_: object) -> bool:
        copied = sum(file.stat().st_size for file in local.glob("*/*"))
        shutil.rmtree(local)
        os.sync()
        return copied == count * size

    return lambda: Call("download", (session, "files", str(local)), is_complete)


def snapshot(bench: Bench, count: int) -> Callable[[], Call]:
    home = bench.session()
    bench.cli.upload(home, str(bench.files(count, FILE_BYTES)), "files")

    def prepare() -> Call:
        name = next(bench.names)
        bench.shell(home, f"echo {name} > changed")
        deletion = f"/api/v1/homes/{home}/snapshots?snapshot={name}"
        return Call("snapshot", (home, name), lambda _: bench.dev.request("DELETE", deletion).status < 300)

    return prepare


def list_commands(bench: Bench, count: int) -> Callable[[], Call]:
    agent, rest = bench.fleet(1), Rest(bench.url, bench.token)
    for _ in range(count):
        rest.command(agent, "greet", 0)
    return lambda: Call("list_commands", (agent,), lambda listed: listed == count)


def backup(bench: Bench) -> Callable[[], Call]:
    return lambda: Call("backup", (str(file := bench.folder / next(bench.names)),), lambda _: file.stat().st_size > 0)


def rows(scale: float) -> Iterator[tuple[str, Callable[..., Callable[[], Call]], tuple[object, ...]]]:
    """Yields the name, the set-up and the arguments of each row."""

    def sizes(small: int, large: int) -> tuple[int, int]:
        return small, round(large * scale)

    yield "backup of a new cluster", backup, ()
    for size in sizes(256, 100_000):
        yield f"command of {size:,} bytes", command, (size,)
        yield f"`agent serve`, {size:,} bytes", served_command, (size,)
    yield "`agent serve`, an action of 700 ms", slow_command, ()
    for count in sizes(1, 100):
        yield f"apply {counted(count, 'template')}", apply, (count,)
    yield "acquire and release a lease", lease, ("lease",)
    yield "`lease hold` with a program", lease, ("hold",)
    yield "start a session", start, ()
    yield "delete a session", delete, ()
    yield "execute a program", execute, ()
    for lines in sizes(10, 10_000):
        yield f"log of {lines:,} lines", logs, (lines,)
    for count, size in (1, FILE_BYTES), (round(5000 * scale), FILE_BYTES), (1, round(100e6 * scale)):
        yield f"upload {counted(count, 'file')} of {size:,} bytes", upload, (count, size)
        yield f"download {counted(count, 'file')} of {size:,} bytes", download, (count, size)
    for count in sizes(10, 5000):
        yield f"snapshot of a home with {count:,} files", snapshot, (count,)
    for count in sizes(10, 2000):
        yield f"list {count:,} commands", list_commands, (count,)
    for size in sizes(3, 300):
        yield f"rollout to {size:,} agents", rollout, (size,)
    yield "backup of all that", backup, ()


def counted(count: int, noun: str) -> str:
    return f"one {noun}" if count == 1 else f"{count:,} {noun}s"


def milliseconds(function: Callable[..., object], *arguments: object) -> tuple[float, object]:
    started = time.perf_counter()
    result = function(*arguments)
    return 1000 * (time.perf_counter() - started), result


def measure(bench: Bench, interfaces: list[Any], prepare: Callable[[], Call], rounds: int) -> list[float | None]:
    """Returns the median of each interface, or `None` if it lacks the job."""
    times: list[list[float]] = [[] for _ in interfaces]
    start_times = []
    commands = 0
    for _ in range(rounds + 1):
        start_times.append(milliseconds(bench.cli.run, "version")[0])
        for interface, own in zip(interfaces, times, strict=True):
            call = prepare()
            if job := getattr(interface, call.method, None):
                before = bench.cli.starts
                elapsed, result = milliseconds(job, *call.arguments)
                commands = max(commands, bench.cli.starts - before)
                assert call.check(result), f"{type(interface).__name__} has a wrong result for {call.method}"
                own.append(elapsed)
    start_up = [commands * statistics.median(start_times) if interface is bench.cli else 0 for interface in interfaces]
    return [statistics.median(own[1:]) - less if own else None for own, less in zip(times, start_up, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--regent", required=True, help="the program")
    parser.add_argument("--rust-client", required=True, help="the program of benches/rust-client")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--scale", type=float, default=1, help="factor for the large inputs")
    parser.add_argument("--only", default="", help="measure only the rows with this text")
    args = parser.parse_args()

    with contextlib.ExitStack() as cleanup:
        bench = Bench(args.regent, Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        rust = bench.start(args.rust_client, env=bench.variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        python = Python(cleanup.enter_context(Client(bench.url, bench.token)))
        print("| ms | REST | command line | Python | Rust | slowest / fastest |\n| --- |" + " ---: |" * 5)
        for name, set_up, arguments in rows(args.scale):
            if args.only not in name:
                continue
            prepare = set_up(bench, *arguments)
            # A new connection, because a node closes an idle one.
            interfaces = [Rest(bench.url, bench.token), bench.cli, python, Rust(rust)]
            medians = measure(bench, interfaces, prepare, args.rounds)
            offered = [median for median in medians if median is not None]
            ratio = max(offered) / min(offered)
            cells = ["" if median is None else f"{median:.1f}" for median in medians]
            verdict = f"{ratio:.1f}" if ratio <= GOAL else f"**{ratio:.1f}**"
            print(f"| {name} | {' | '.join(cells)} | {verdict if len(offered) > 1 else ''} |", flush=True)


if __name__ == "__main__":
    main()
