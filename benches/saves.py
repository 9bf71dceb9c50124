#!/usr/bin/env python3
"""Measures saves of homes, and prints one line for each figure.

    benches/saves.py drain --regent target/release/regent --nomad "$(benches/install.sh nomad)/nomad"
    benches/saves.py load --regent target/release/regent

drain  The time in which no copy of a program runs, beside Nomad's `ephemeral_disk { migrate = true }`.
load   Writes to the cluster and the memory of its nodes during ten first saves. The store is on the disk of the logs.
idle   Log entries and processor time of 100 idle sessions.
pause  The longest pause of SQLite during 20 saves, beside 30,000 other files.
speed  First save into two stores, restore, and one file of 1 GB in 30,000 files, beside restic.
change Time, traffic and memory for the save of one changed file among 500,000, beside restic.
rescue Bytes that the rescue of one changed file adds to the store, for a home of 200 MB.
growth Size of the store on 20 simulated working days, for a home of 200 MB with a growing log and a database.

Each system runs alone in new namespaces, as in nomad.py. That requires root. `restic` must be in PATH.
`growth` also requires Debian's libfaketime, and a build with the feature `regent-cli-linux/testing`.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from datetime import datetime
from pathlib import Path

from dev_cluster import until
from nomad import NAMESPACES, PORT, Nomad, Regent, megabytes

TIMEOUT = 1800  # Seconds for filling or moving a home.
HOUR = 3600
# The simulated time of `growth`.
DAYS = 20
WORKING_HOURS = 8
SAVES_PER_HOUR = 4
OTHER_USER = {"username": "other", "role": "user", "password": os.urandom(16).hex()}
# Fills its folder with random bytes, reports whether it has found them, and then changes ten files all the time.
PROGRAM = f"""
import os, socket, sys, time
os.chdir(os.environ.get('NOMAD_TASK_DIR') or os.environ['HOME'])
files, size = map(int, sys.argv[1:])
has_files = os.path.exists(f'0/{{files - 100}}')
for n in range(0 if has_files else files):
    os.makedirs(str(n % 100), exist_ok=True)
    with open(f'{{n % 100}}/{{n}}', 'wb') as file:
        file.write(os.urandom(size // files))
connection = socket.create_connection(('127.0.0.1', {PORT}))
connection.send(bytes([has_files]))
while True:
    for n in range(10):
        with open(f'{{n}}/{{n}}', 'r+b') as file:
            file.write(os.urandom(100))
    time.sleep(0.05)
"""
# Reports its folder, and changes nothing.
QUIET = PROGRAM.partition("while True")[0] + "connection.send(os.getcwdb()); time.sleep(1e6)"
# Commits transfers all the time. Answers each byte with the longest time between two commits since the last one.
DATABASE = (
    PROGRAM.partition("while True")[0]
    + """
import random, select, sqlite3
db = sqlite3.connect('bank.db', isolation_level=None)
db.executescript('pragma journal_mode = wal; pragma synchronous = off; create table a (n, pad)')
db.executemany('insert into a values (100, ?)', [('x' * 1000,)] * 20000)
longest, last = 0, time.monotonic()
while True:
    x, y = random.sample(range(1, 20001), 2)
    db.executescript(f'begin; update a set n = n - 1 where rowid = {x}; update a set n = n + 1 where rowid = {y}; commit')
    before, last = last, time.monotonic()
    longest = max(longest, last - before)
    if select.select([connection], [], [], 0)[0] and connection.recv(1):
        connection.send(str(longest).encode())
        longest = 0
"""
)


def command(files, size, program=PROGRAM):
    return [sys.executable, "-c", program, str(files), str(size)]


def apply(cluster, **spec):
    spec["defaultResources"] = {"cpu": "100m", "memory": "64Mi"}
    cluster.api("PUT", "templates/bench", {"metadata": {"name": "bench"}, "spec": spec})


def accept(listener, has_files):
    connection, _ = listener.accept()
    assert connection.recv(1) == bytes([has_files]), "the files did not arrive"
    return connection


def drain(system, listener, gigabytes):
    program = command(30_000, gigabytes * 10**9)
    if isinstance(system, Regent):
        apply(system.cluster, command=program)
        system.start("moves")
    else:
        task = {"Name": "moves", "Driver": "raw_exec", "Config": {"command": program[0], "args": program[1:]}}
        disk = {"Migrate": True, "Sticky": True, "SizeMB": 6_000}
        group = {"Name": "moves", "Tasks": [task], "Update": {"MaxParallel": 0}, "EphemeralDisk": disk}
        system.api("POST", "jobs", {"Job": {"ID": "moves", "Type": "service", "TaskGroups": [group]}})
    old = accept(listener, False)
    system.start_agent("second")
    os.sync()
    began = time.monotonic()
    if isinstance(system, Regent):
        system.cluster.api("POST", "agents/first/drain")
    else:
        node = next(node["ID"] for node in system.api("GET", "nodes") if node["Name"] == "first")
        system.api("POST", f"node/{node}/drain", {"DrainSpec": {"Deadline": TIMEOUT * 10**9}})
    old.recv(1)
    ended = time.monotonic()
    accept(listener, True)
    print(
        f"{type(system).__name__}, {gigabytes} GB: pause {time.monotonic() - ended:.1f} s, after {ended - began:.1f} s of running"
    )


def load(system, listener, _):
    cluster, names = system.cluster, [f"home-{n}" for n in range(10)]

    def write_while(goes_on):
        times, memory = [], [0] * len(system.servers)
        while goes_on():
            for _ in range(20):
                began = time.monotonic()
                cluster.api("PATCH", f"sessions/{names[0]}", {"tags": [str(began)]})
                times.append((time.monotonic() - began) * 1000)
                time.sleep(0.01)
            memory = [
                max(peak, round(megabytes(pid, "Rss"))) for peak, pid in zip(memory, system.servers, strict=False)
            ]
        return f"median write {statistics.median(times):.1f} ms, slowest {max(times):.0f} ms, nodes {memory} MB"

    program = command(3_000, 10**8)
    apply(cluster, command=program, save=False)
    # Two users fill all four slots of the agent.
    cluster.api("POST", "users", OTHER_USER)
    for name, user in zip(names, ["admin", "other"] * 5, strict=False):
        cluster.create(name, "bench", "bench", home=name, user=user)
    _connections = [accept(listener, False) for _ in names]
    os.sync()
    term, end = cluster.api("GET", "cluster")["term"], time.monotonic() + 10
    # As many as the agent has helpers, and with their priority.
    loops = [subprocess.Popen("timeout 11 nice -n 5 sha256sum /dev/zero".split()) for _ in range(4)]
    print("busy loops:", write_while(lambda: time.monotonic() < end))
    for loop in loops:
        loop.wait()
    apply(cluster, command=program)
    until(lambda: any((cluster.folder / "home-store").glob("*/config")), 0.05)
    print(
        "first saves:", write_while(lambda: not all(home["savedAt"] for home in cluster.api("GET", "homes")["homes"]))
    )
    print("elections:", cluster.api("GET", "cluster")["term"] - term)


def idle(system, _listener, _):
    cluster, seconds = system.cluster, 610

    def sample():
        """Includes the helpers, which count for the agent when they have ended."""
        agent = Path(f"/proc/{system.agent.pid}/stat").read_text().split()[13:17]
        return int(cluster.request("GET", "/api/v1/cluster").headers["x-regent-index"]), sum(
            map(int, agent)
        ) / os.sysconf("SC_CLK_TCK")

    apply(cluster, command=["sleep", "infinity"])
    for n in range(100):
        cluster.create(f"idle-{n}", "bench", "bench", home=f"idle-{n}")
    for n in range(100):
        until(lambda: cluster.api("GET", f"homes/idle-{n}")["savedAt"], 1)
    time.sleep(2)  # The agent collects its last helper.
    before = sample()
    time.sleep(seconds)
    entries, used = (now - then for now, then in zip(sample(), before, strict=False))
    print(f"{seconds} s: {entries} log entries; the agent and its helpers used {used / seconds:.2%} of a core")


def save(cluster, home, snapshot=None, meanwhile=lambda: None):
    """Returns the seconds that a save takes."""
    began = time.monotonic()
    cluster.api("POST", f"homes/{home}/save", {"snapshot": snapshot})
    while (state := cluster.api("GET", f"homes/{home}"))["transfer"]:
        assert time.monotonic() < began + TIMEOUT, state
        meanwhile()
        time.sleep(0.05)
    assert not state["saveError"], state
    return time.monotonic() - began


def pause(system, listener, _):
    cluster, pauses = system.cluster, []
    apply(cluster, command=command(30_000, 10**8, DATABASE))
    cluster.create("bank", "bench", "bench", home="bank")
    connection = accept(listener, False)
    for n in range(20):
        save(cluster, "bank", f"n{n}")
        connection.send(b"?")
        pauses.append(float(connection.recv(100)))
    exact = sum(one["exact"] for one in cluster.api("GET", "homes/bank")["snapshots"])
    print(f"{exact} of 20 saves are exact; median pause {statistics.median(pauses):.2f} s, longest {max(pauses):.2f} s")


def fill_home(cluster, listener, files, size):
    """Returns the folder of the new home `work`, which has no save yet. No periodic save disturbs a measurement."""
    spec = {"command": command(round(files), round(size), QUIET), "onHostLost": "restore", "saveInterval": "1h"}
    apply(cluster, **spec, save=False)
    cluster.create("work", "bench", "bench", home="work")
    home = Path(accept(listener, False).recv(4096).decode())
    os.sync()
    apply(cluster, **spec)
    return home


def separate_stores(cluster):
    """Restarts all nodes but the first with stores of their own."""
    for n, node in enumerate(cluster.file["nodes"][1:]):
        os.kill(node["pid"], signal.SIGTERM)
        until(lambda: not Path(f"/proc/{node['pid']}/exe").exists(), 0.05)
        store = cluster.folder / f"home-store-{n}"
        node["command"][node["command"].index("--home-store") + 1] = store
        subprocess.Popen(node["command"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        until(lambda: (store / "regent-store-id").exists() and not cluster.api("GET", "cluster")["problems"], 0.5)


def timed(*words, **env):
    """Returns the seconds until a program has ended and its files are durable."""
    os.sync()
    began = time.monotonic()
    subprocess.run(words, env=os.environ | env, check=True, stdout=subprocess.DEVNULL)
    os.sync()
    return time.monotonic() - began


def restic(cluster, *words, **env):
    """Returns the seconds that restic takes with a repository of its own."""
    paths = ["--repo", cluster.folder / "restic", "--cache-dir", cluster.folder / "restic-cache"]
    return timed("restic", *paths, *words, RESTIC_PASSWORD="bench", **env)


def disk_usage(folder):
    """Returns the bytes below a folder. A file with several hard links counts once."""
    # `du` fails if a file vanishes meanwhile, but still prints the sum.
    return int(subprocess.run(["du", "-sB1", folder], capture_output=True).stdout.split()[0])


def speed(system, listener, scale):
    cluster = system.cluster
    node = cluster.file["nodes"][0]
    separate_stores(cluster)
    home = fill_home(cluster, listener, 30_000 * scale, 10**9 * scale)

    def regent(*words):
        return timed(node["command"][0], *words, REGENT_URL=node["http"], REGENT_TOKEN=cluster.file["admin_token"])

    saved = regent("home", "snapshot", "work", "first")
    assert len(list(cluster.folder.glob("home-store*/*/snapshots"))) == 2, "the save is not in two stores"
    restored = regent("home", "clone", "work@first", "copy")
    restored += regent("session", "create", "bench", "--home", "copy", "--wait")
    accept(listener, True)
    fetched = regent("home", "cp", "work@first:7/7", cluster.folder / "fetched")

    subprocess.run(["restic", "version"], check=True)
    restic(cluster, "init")
    peer = [
        restic(cluster, "--no-cache", "backup", home),
        restic(cluster, "--no-cache", "restore", "latest", "--target", cluster.folder / "restored"),
    ]
    for name, own, other in zip(["save", "restore"], [saved, restored], peer, strict=False):
        print(f"{name}: {own:.1f} s, restic {other:.1f} s, ratio {own / other:.2f}")
    print(f"one file: {fetched:.2f} s, 1/{restored / fetched:.0f} of the restore")


def change(system, listener, scale):
    cluster = system.cluster
    home = fill_home(cluster, listener, 500_000 * scale, 5 * 10**7 * scale)

    def watched_save():
        """Returns the seconds, the bytes on the network, and the peak memory of the helper in MB."""
        peaks = [0]
        before = loopback_bytes()
        seconds = save(cluster, "work", meanwhile=lambda: peaks.extend(peaks_of_helpers()))
        return seconds, loopback_bytes() - before - idle_traffic(cluster, seconds), max(peaks)

    print(f"first save: helper {watched_save()[2]:.0f} MB")
    subprocess.run(["restic", "version"], check=True)
    restic(cluster, "init")
    restic(cluster, "backup", home)
    for n in range(3):
        (home / f"{n}/{n}").write_bytes(os.urandom(100))
        os.sync()
        own, traffic, memory = watched_save()
        other = restic(cluster, "backup", home)
        times = f"{own:.1f} s, restic {other:.1f} s, ratio {own / other:.2f}"
        print(f"one changed file: {times}; {traffic / 1e6:.2f} MB transferred; helper {memory:.0f} MB")


def loopback_bytes():
    """Returns all traffic so far, also that between the nodes."""
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0])


def idle_traffic(cluster, seconds):
    """Measures the heartbeats and the polling of `save`, which are no part of a save."""
    before = loopback_bytes()
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        cluster.api("GET", "homes/work")
        time.sleep(0.05)
    return loopback_bytes() - before


def peaks_of_helpers():
    """Yields the highest resident memory that each running helper has had, in MB."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):  # The process has ended.
            if b"\0internal\0home\0" in (process / "cmdline").read_bytes():
                yield int((process / "status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 / 1e6


def rescue(system, listener, scale):
    """Stops the agent until the session has moved. The result includes the first save on the other agent."""
    cluster = system.cluster
    store = cluster.folder / "home-store"
    home = fill_home(cluster, listener, 2_000 * scale, 2 * 10**8 * scale)
    save(cluster, "work")
    system.start_agent("second")
    used = disk_usage(home)
    before = disk_usage(store)

    system.agent.send_signal(signal.SIGSTOP)
    (home / "7/7").write_bytes(os.urandom(100_000))
    _moved = accept(listener, True)
    system.agent.send_signal(signal.SIGCONT)
    until(lambda: any(one["name"].startswith("rescued-") for one in cluster.api("GET", "homes/work")["snapshots"]), 0.5)
    save(cluster, "work")
    added = disk_usage(store) - before
    print(f"home {used / 1e6:.0f} MB; the rescue adds {added / 1e6:.2f} MB, {added / used:.2%} of the home")


def growth(system, listener, scale):
    cluster = system.cluster
    store = cluster.folder / "home-store"
    home = fill_home(cluster, listener, 2_000 * scale, 18 * 10**7 * scale)
    rows = round(20_000 * scale)
    database = sqlite3.connect(home / "data.sqlite")
    with database:
        database.execute("create table notes (text)")
        database.executemany("insert into notes values (randomblob(1000))", [()] * rows)

    sizes = {}  # Bytes of each file that the store has ever had. The name of a file is its hash.
    uploads = []  # Bytes that each save has added.
    ids = {}  # restic's id of each save, by its name in the history.
    repositories = set()

    def work_and_save():
        with open(home / "log", "ab") as log:
            log.write(os.urandom(5_000))
        with database:
            database.execute("update notes set text = randomblob(1000) where rowid = ?", [random.randint(1, rows)])
        save(cluster, "work")

        new = [file for file in stored_files(store) if file.name not in sizes]
        sizes.update((file.name, file.stat().st_size) for file in new)
        uploads.append(sum(sizes[file.name] for file in new))
        repositories.update(file.relative_to(store).parts[0] for file in new)
        newest = cluster.api("GET", "homes/work/history")["saves"][0]["name"]
        ids[newest] = cluster.api("GET", "homes/work/key")["save"]

    random.seed(0)
    levels = []
    for day in range(DAYS):
        for hour in range(WORKING_HOURS):
            # Only a step of more than a day lets deadlines expire, so each second day is free. The history skips those.
            advance_clock(cluster, (day * 48 + hour) * HOUR)
            for _ in range(SAVES_PER_HOUR):
                work_and_save()
        levels.append(disk_usage(store))
        print(f"day {day + 1}: store {levels[-1] / 1e6:.0f} MB, {levels[-1] / disk_usage(home):.2f} times the home")

    kept = [one["name"] for one in cluster.api("GET", "homes/work/history")["saves"]]
    needed = size_after_prune(cluster, [ids[name] for name in kept])
    used = disk_usage(home)
    quarter = DAYS // 4
    print(
        f"the peak of the last {quarter} days is {max(levels[-quarter:]) / max(levels[:-quarter]):.2f} times the earlier one"
    )
    print(
        f"{len(uploads)} saves in {len(repositories)} repositories; whole uploads: {sum(one > used / 2 for one in uploads)}"
    )
    print(f"largest upload after the first: {max(uploads[1:]) / used:.1%} of the home")
    print(f"restic needs {needed / 1e6:.0f} MB for the {len(kept)} kept saves; ratio {levels[-1] / needed:.2f}")


def stored_files(store):
    """Yields the files of all repositories. Unlike `glob`, `walk` skips a folder that a node deletes meanwhile."""
    for folder, _, names in os.walk(store):
        yield from (Path(folder, name) for name in names if len(name) == 64)


def size_after_prune(cluster, ids):
    """Copies these saves into one repository, which then has what `restic prune --max-unused 0` would leave."""
    password = cluster.api("GET", "homes/work/key")["password"]
    restic(cluster, "init")
    for save_id in ids:
        [file] = cluster.folder.glob(f"home-store/*/snapshots/{save_id}")
        restic(cluster, "--no-lock", "copy", "--from-repo", file.parents[1], save_id, RESTIC_FROM_PASSWORD=password)
    return disk_usage(cluster.folder / "restic")


def use_fake_clock(folder):
    """Lets `advance_clock` control the programs that start later, as in the suite `year`."""
    (folder / "clock").write_text("+0\n")
    os.environ.update(
        LD_PRELOAD=f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}/faketime/libfaketimeMT.so.1",
        FAKETIME_TIMESTAMP_FILE=str(folder / "clock"),
        FAKETIME_CACHE_DURATION="1",
        FAKETIME_DONT_FAKE_MONOTONIC="1",
        NO_FAKE_STAT="1",
        REGENT_TEST_TIME_LAPSE="1",
    )


def advance_clock(cluster, seconds_ahead):
    """Sets the wall clocks, and waits until a new record has their time."""
    staged = cluster.folder / "clock.new"
    staged.write_text(f"+{seconds_ahead}\n")
    staged.rename(cluster.folder / "clock")

    def has_followed():
        created = cluster.api("POST", "tokens", {"expiresIn": "1m"})["createdAt"]
        return datetime.fromisoformat(created).timestamp() > time.time() + seconds_ahead - HOUR / 2

    until(has_followed, 0.5)


def main():
    cases = {case.__name__: case for case in [drain, load, idle, pause, speed, change, rescue, growth]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("case", choices=cases)
    add("--regent", required=True, type=os.path.abspath, metavar="PATH", help="Regent binary")
    add("--nomad", type=os.path.abspath, metavar="PATH", help="Nomad binary [default: no comparison]")
    add(
        "--gigabytes", type=int, nargs="+", default=[1, 5], metavar="N", help="Sizes of the drained home [default: 1 5]"
    )
    add("--scale", type=float, default=1, metavar="F", help="Factor for the home of the last four cases [default: 1]")
    add("--measure", type=json.loads, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.measure:
        is_nomad, size, folder = args.measure
        socket.setdefaulttimeout(TIMEOUT)
        if args.case == "growth":
            use_fake_clock(Path(folder))
        with contextlib.ExitStack() as cleanup, socket.create_server(("127.0.0.1", PORT)) as listener:
            system = (
                Nomad(args.nomad, Path(folder), cleanup) if is_nomad else Regent(args.regent, Path(folder), cleanup)
            )
            system.agent = system.start_agent("first")
            return cases[args.case](system, listener, size)
    for size in args.gigabytes if args.case == "drain" else [args.scale]:
        for is_nomad in [True, False] if args.nomad and args.case == "drain" else [False]:
            with tempfile.TemporaryDirectory(
                prefix="regent-bench-", dir="/var/tmp"
            ) as folder:  # /tmp can be in memory.
                subprocess.run(
                    [*NAMESPACES, sys.executable, *sys.argv, "--measure", json.dumps([is_nomad, size, folder])],
                    check=True,
                )


if __name__ == "__main__":
    main()
