#!/usr/bin/env python3
"""Prints a Markdown table of sync time and round trip against time to elect, for Regent and etcd.

    benches/elections.py --regent target/release/regent
    benches/elections.py --system etcd --fault kill --trials 1 --settings 0:0 300:200

Each trial starts three members on loopback, slows them down, times one write and leaves them idle.
It then kills (SIGKILL) or freezes (SIGSTOP) the leader and writes through the other two members.

Columns, as medians of the trials:
  write           latency of a write at the leader before the fault; shows that the delays work
  idle elections  increase of the term from the slowdown to the end of the idle time (maximum)
  kill, freeze    time from the fault to the first acknowledged write; "none" if there is no such
                  write within 25 s, or if the cluster had no leader even before the fault

Requires Linux, etcd, and strace with permission to attach (root, or kernel.yama.ptrace_scope=0).
strace delays fsync and fdatasync. A TCP relay in front of each peer port adds the round trip.
The relay refuses connections without a delay, so a killed leader is noticed one round trip early.
"""

import argparse
import asyncio
import base64
import contextlib
import itertools
import json
import math
import os
import random
import re
import secrets
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from time import monotonic

SETTINGS = [(0, 0), (150, 0), (300, 0), (1000, 0), (0, 60), (0, 120), (0, 200), (300, 200)]
FAULTS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP}
MEMBERS = (1, 2, 3)
CLIENT_PORT, PEER_PORT, RELAY_PORT = 8000, 7000, 7001
START_TIMEOUT = 60  # Seconds, as all times below.
HEALTHY_TIMEOUT = 8  # Wait for a leader or a write before the fault.
ELECTION_DEADLINE = 25
# Writes overlap, so a hanging one delays nothing. Their interval grows with the elapsed time.
# That limits them to about 210 per fault, because more would load the members and slow the election.
MIN_ATTEMPT_INTERVAL = 0.02
ATTEMPT_INTERVAL_SHARE = 0.02
MAX_RELAY_CHUNKS = 1024  # Per direction of a connection; a frozen member reads nothing.
TOKEN = secrets.token_hex(16)
FAULT_LOCK = asyncio.Lock()  # Clusters idle side by side, but simultaneous elections would slow each other.


async def until(probe, timeout):
    """Returns the first true result of `probe`, or None after the timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            while not (result := await probe()):
                await asyncio.sleep(0.05)
            return result


class Cluster:
    """Three members with their relays and tracers. Subclasses add `command`, `write` and `status`."""

    headers = ""

    def __init__(self, args, folder, sync_ms, round_trip_ms):
        self.args, self.folder, self.sync_ms, self.round_trip_ms = args, folder, sync_ms, round_trip_ms
        # Random loopback addresses allow fixed ports and several clusters side by side.
        network = f"127.{random.randint(1, 254)}.{random.randint(1, 254)}"
        self.host = {n: f"{network}.{n}" for n in MEMBERS}
        self.peer = {n: f"{self.host[n]}:{RELAY_PORT if round_trip_ms else PEER_PORT}" for n in MEMBERS}
        self.servers, self.tracers, self.relays = {}, {}, {}
        self.one_way, self.relay_tasks = 0, []

    async def start(self):
        env = {key: value for key, value in os.environ.items() if not key.startswith(("REGENT_", "ETCD_"))}
        for n in MEMBERS:
            if self.round_trip_ms:
                self.relays[n] = await asyncio.start_server(self.relay, self.host[n], RELAY_PORT)
            with open(self.folder / f"{n}.log", "w") as log:
                self.servers[n] = subprocess.Popen(self.command(n), cwd=self.folder, env=env, stdout=log, stderr=log)

        async def is_ready():
            for n, server in self.servers.items():
                if server.poll() is not None:
                    raise RuntimeError(f"{self.name} exited:\n{(self.folder / f'{n}.log').read_text()[-1000:]}")
            return all([await self.write(n) for n in MEMBERS])

        if not await until(is_ready, START_TIMEOUT):
            raise RuntimeError(f"{self.name} accepted no write within {START_TIMEOUT} s of its start")

    async def stop(self):
        for relay in self.relays.values():
            relay.close()
        processes = [*self.servers.values(), *self.tracers.values()]
        for process in processes:
            process.kill()
        for process in processes:
            await asyncio.to_thread(process.wait)  # Blocking would stall the relays of other clusters.

    async def measure(self, fault):
        """Returns the write latency, the idle elections and the time to elect. Infinity means none."""
        first_term = await self.term()
        await self.slow_down()
        leader = await until(self.leader, HEALTHY_TIMEOUT)
        began = monotonic()
        written = leader and await until(lambda: self.write(leader), HEALTHY_TIMEOUT)
        latency = monotonic() - began if written else math.inf
        # The jitter keeps the fault from always hitting the same phase of the heartbeats.
        await asyncio.sleep(self.args.idle + random.random() / 2)
        elections = await self.term() - first_term
        async with FAULT_LOCK:
            leader = await until(self.leader, HEALTHY_TIMEOUT)
            time_to_elect = await self.fail_over(leader, fault) if leader else math.inf
            await self.stop()
        return latency, elections, time_to_elect

    async def slow_down(self):
        self.one_way = self.round_trip_ms / 2000
        if not self.sync_ms:
            return
        strace = "strace -f -qq -o /dev/null -e trace=fsync,fdatasync -e".split()
        strace += [f"inject=fsync,fdatasync:delay_enter={self.sync_ms}ms", "-p"]
        for n, server in self.servers.items():
            # strace prints a harmless warning if a member is killed during a sync.
            self.tracers[n] = subprocess.Popen([*strace, str(server.pid)], stderr=subprocess.DEVNULL)

        async def is_attached():
            threads = [path for s in self.servers.values() for path in Path(f"/proc/{s.pid}/task").glob("*/status")]
            with contextlib.suppress(OSError):  # A thread has ended.
                return all("TracerPid:\t0\n" not in path.read_text() for path in threads)

        if not await until(is_attached, HEALTHY_TIMEOUT):
            raise RuntimeError("strace failed to attach: run as root or set kernel.yama.ptrace_scope=0")

    async def fail_over(self, leader, fault):
        began = monotonic()
        self.servers[leader].send_signal(FAULTS[fault])
        if fault == "kill" and self.tracers:
            self.tracers[leader].kill()  # A traced thread would keep the ports open until strace resumes it.
        if fault == "kill" and self.relays:
            asyncio.get_running_loop().call_later(self.one_way, self.relays[leader].close)
        acknowledged, attempts = [], []

        async def attempt(n):
            if await self.write(n):
                acknowledged.append(monotonic() - began)

        survivors = itertools.cycle(n for n in MEMBERS if n != leader)
        async with asyncio.TaskGroup() as group:
            while not acknowledged and (elapsed := monotonic() - began) < ELECTION_DEADLINE:
                attempts.append(group.create_task(attempt(next(survivors))))
                await asyncio.sleep(max(MIN_ATTEMPT_INTERVAL, elapsed * ATTEMPT_INTERVAL_SHARE))
            for task in attempts:
                task.cancel()
        return min(acknowledged, default=math.inf)

    async def leader(self):
        """Returns the member that leads in the highest term, or None."""
        _term, leads, n = max([(*await self.status(n), n) for n in MEMBERS])
        return n if leads else None

    async def term(self):
        return max([(await self.status(n))[0] for n in MEMBERS])

    async def request(self, n, path, body=None):
        """Returns the body of a response with status 200, or an empty string."""
        method, data = ("GET", "") if body is None else ("POST", json.dumps(body))
        head = f"{method} {path} HTTP/1.0\r\nHost: {self.host[n]}:{CLIENT_PORT}\r\n{self.headers}"
        head += f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
        try:
            reader, writer = await asyncio.open_connection(self.host[n], CLIENT_PORT)
            with contextlib.closing(writer):
                writer.write((head + data).encode())
                response = (await reader.read()).decode()
        except OSError:
            return ""
        return response.partition("\r\n\r\n")[2] if response[9:12] == "200" else ""

    async def relay(self, reader, writer):
        self.relay_tasks.append(asyncio.current_task())  # asyncio keeps only weak references to tasks.
        # Python 3.11 logs an error if a connection handler ends by cancellation.
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            await asyncio.sleep(2 * self.one_way)  # The TCP handshake takes one round trip.
            member_reader, member = await asyncio.open_connection(writer.get_extra_info("sockname")[0], PEER_PORT)
            await asyncio.gather(self.forward(reader, member), self.forward(member_reader, writer))

    async def forward(self, reader, writer):
        """Delivers each chunk, and the end of the stream, half a round trip after its own arrival."""
        chunks = asyncio.Queue(MAX_RELAY_CHUNKS)

        async def receive():
            with contextlib.suppress(OSError):
                while data := await reader.read(65536):
                    await chunks.put((monotonic() + self.one_way, data))
            await chunks.put((monotonic() + self.one_way, b""))

        receiver = asyncio.create_task(receive())
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while True:
                due, data = await chunks.get()
                await asyncio.sleep(due - monotonic())
                if not data:
                    break
                writer.write(data)
                await writer.drain()
        receiver.cancel()


class Regent(Cluster):
    name = "Regent"
    headers = f"Authorization: Bearer {TOKEN}\r\n"

    def command(self, n):
        (self.folder / f"{n}.secret").write_text(TOKEN)
        members = ",".join(f"{m}={self.peer[m]}" for m in MEMBERS)
        flags = f"""server --node-id {n} --data {n} --http {self.host[n]}:{CLIENT_PORT}
            --peer {self.host[n]}:{PEER_PORT} --advertise-peer {self.peer[n]} --members {members}
            --cluster-secret-file {n}.secret --bootstrap-token-file {n}.secret""".split()
        if self.args.election_timeout:
            flags += ["--election-timeout", self.args.election_timeout]
        return [os.path.abspath(shutil.which(self.args.regent)), *flags]

    async def write(self, n):
        # The lease outlasts the trial, because its expiry would be another write.
        path = f"/api/v1/leases/{secrets.token_hex(8)}/acquire"
        return await self.request(n, path, {"holder": "bench", "ttlMs": 300_000})

    async def status(self, n):
        """Returns the term of a member and whether the member leads."""
        metrics = dict(re.findall(r"^regent_raft_(term|is_leader) (\d+)$", await self.request(n, "/metrics"), re.M))
        if len(metrics) != 2:
            raise RuntimeError(f"Regent member {n} did not report its term in /metrics")
        return int(metrics["term"]), metrics["is_leader"] == "1"


class Etcd(Cluster):
    name = "etcd"

    def command(self, n):
        members = ",".join(f"{m}=http://{self.peer[m]}" for m in MEMBERS)
        client = f"http://{self.host[n]}:{CLIENT_PORT}"
        return f"""etcd --name {n} --data-dir {n} --listen-client-urls {client} --advertise-client-urls {client}
            --listen-peer-urls http://{self.host[n]}:{PEER_PORT} --initial-advertise-peer-urls http://{self.peer[n]}
            --initial-cluster {members}""".split()

    async def write(self, n):
        key = base64.b64encode(os.urandom(8)).decode()
        return await self.request(n, "/v3/kv/put", {"key": key, "value": key})

    async def status(self, n):
        if not (body := await self.request(n, "/v3/maintenance/status", {})):
            raise RuntimeError(f"etcd member {n} did not report its status")
        status = json.loads(body)
        return int(status["raftTerm"]), status.get("leader") == status["header"]["member_id"]


async def trial(args, cases, setting):
    """Measures one fresh cluster for each pair of system and fault, side by side."""
    async with contextlib.AsyncExitStack() as cleanup:
        clusters = {}
        for system, fault in cases:
            folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="elections-")))
            clusters[system, fault] = system(args, folder, *setting)
            cleanup.push_async_callback(clusters[system, fault].stop)
        await asyncio.gather(*(cluster.start() for cluster in clusters.values()))
        return dict(
            zip(cases, await asyncio.gather(*(clusters[case].measure(case[1]) for case in cases)), strict=False)
        )


def median(times):
    value = statistics.median(times)
    return "none" if value == math.inf else f"{value * 1000:,.0f} ms"


async def print_table(args, systems, faults):
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
    columns = ["sync delay", "round trip", "system", "write", "idle elections", *faults]
    print("|", " | ".join(columns), "|\n|" + " --- |" * len(columns), flush=True)
    for setting in args.settings:
        trials = [await trial(args, list(itertools.product(systems, faults)), setting) for _ in range(args.trials)]
        for system in systems:
            latencies, elections, _ = zip(
                *(results[system, fault] for results in trials for fault in faults), strict=False
            )
            cells = [f"{setting[0]} ms", f"{setting[1]} ms", system.name, median(latencies), str(max(elections))]
            cells += [median(results[system, fault][2] for results in trials) for fault in faults]
            print("|", " | ".join(cells), "|", flush=True)


def setting(text):
    sync_ms, round_trip_ms = text.split(":")
    return int(sync_ms), int(round_trip_ms)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--regent", default="regent", metavar="PATH", help="Regent binary [default: regent]")
    add("--system", choices=["regent", "etcd", "both"], default="both", help="[default: both]")
    add("--fault", choices=[*FAULTS, "both"], default="both", help="[default: both]")
    add("--trials", type=int, default=3, metavar="N", help="Trials per figure [default: 3]")
    add("--idle", type=float, default=5, metavar="SECONDS", help="Idle time before the fault [default: 5]")
    add("--election-timeout", metavar="DURATION", help="Passed to `regent server` [default: not passed]")
    add(
        "--settings",
        type=setting,
        nargs="+",
        default=SETTINGS,
        metavar="SYNC:RTT",
        help=f"Sync delays and round trips in ms [default: {' '.join(f'{s}:{r}' for s, r in SETTINGS)}]",
    )
    args = parser.parse_args()
    if args.trials < 1:
        parser.error("--trials must be at least 1")
    systems = [system for system in (Regent, Etcd) if args.system in (system.name.lower(), "both")]
    programs = {args.regent: Regent in systems, "etcd": Etcd in systems, "strace": any(s for s, _ in args.settings)}
    for program, is_needed in programs.items():
        if is_needed and not shutil.which(program):
            parser.error(f"{program} was not found: install it, or use --regent or --system")
    os.umask(0o077)  # Regent rejects secret files that others may read.
    try:
        asyncio.run(print_table(args, systems, [fault for fault in FAULTS if args.fault in (fault, "both")]))
    except RuntimeError as error:
        sys.exit(f"error: {error}")
    except asyncio.CancelledError:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
