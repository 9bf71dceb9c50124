#!/usr/bin/env python3
"""Prints a Markdown table that compares the sessions of Regent with the jobs of Nomad.

    benches/nomad.py --regent target/release/regent

Each system runs alone, with three servers, in new namespaces for network and processes. That requires root, and Debian's
busybox-static and iproute2. The program is the same in both: it connects to the benchmark, which ends each measured time.
So no time contains polling or the delay of a status report. docs/reference/performance.md lists the settings.
Nomad leaves empty cgroups named `nomad` on the machine.
"""

import argparse
import contextlib
import http.client
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dev_cluster import TIMEOUT, DevCluster, until
from processes import NAMESPACES, megabytes

PORT = 9000  # The network namespace is new, so all ports are free.
PROGRAM = ["/bin/busybox", "nc", "127.0.0.1", str(PORT), "-e", "/bin/busybox", "sh", "-c", "echo $$; read line"]
CLIENTS = 8
SETTLE_TIME = 5  # Seconds without load before memory is read.


class Regent:
    """`regent dev` has heartbeats of 1 s and `--stale-after 4s`. Sessions move 8 s after a heartbeat was due."""

    def __init__(self, program, folder, cleanup):
        self.cluster = cleanup.enter_context(DevCluster.start(program, folder))
        self.servers = [node["pid"] for node in self.cluster.file["nodes"]]
        spec = {"command": PROGRAM, "defaultResources": {"cpu": "10m", "memory": "16Mi"}}
        self.cluster.api("POST", "templates", {"metadata": {"name": "bench"}, "spec": spec})

    def start_agent(self, name):
        return self.cluster.start_agent(name, "bench", host_timeout=5, isolation="none")

    def is_online(self, agent):
        return self.cluster.is_online(agent)

    def start(self, name, default_delay=False):
        """The first restart has no delay by default."""
        self.cluster.create(name, "bench", "bench", restart="on-failure", onHostLost="replace")

    def start_group(self, name, count):
        """Regent has no request for several sessions."""
        return start_each(self, name, count)

    def stop(self, name):
        self.cluster.api("DELETE", f"sessions/{name}")

    def has_ended(self, name):
        return self.cluster.api("GET", f"sessions/{name}")["state"] == "terminated"


class Nomad:
    """Clients send a heartbeat every 0.5 to 1 s. Their jobs move 8 s after one was due."""

    def __init__(self, program, folder, _cleanup):
        self.program, self.folder, self.agents = program, folder, 0
        server = {"enabled": True, "bootstrap_expect": 3, "min_heartbeat_ttl": "500ms", "heartbeat_grace": "8s"}
        server["server_join"] = {
            "retry_join": [f"127.0.0.1:{4600 + 10 * n + 2}" for n in range(3)],
            "retry_interval": "1s",
        }
        self.servers = [self.run(f"server-{n}", server=server).pid for n in range(3)]
        until(self.has_three_voters, 0.2)

    def run(self, name, **role):
        port = 4600 + 10 * self.agents
        self.agents += 1
        config = role | {
            "name": name,
            "data_dir": str(self.folder / name),
            "bind_addr": "127.0.0.1",
            "advertise": dict.fromkeys(["http", "rpc", "serf"], "127.0.0.1"),
            "ports": {"http": port, "rpc": port + 1, "serf": port + 2},
            "disable_update_check": True,
            "consul": {"auto_advertise": False, "server_auto_join": False, "client_auto_join": False},
        }
        file = self.folder / f"{name}.json"
        file.write_text(json.dumps(config))
        with open(self.folder / f"{name}.log", "w") as log:
            return subprocess.Popen([self.program, "agent", "-config", file], stdout=log, stderr=log)

    def api(self, method, path, body=None):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1:4600", timeout=TIMEOUT)) as connection:
            connection.request(method, f"/v1/{path}", body and json.dumps(body))
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise http.client.HTTPException(f"{method} {path}: {text}")
        return json.loads(text)

    def has_three_voters(self):
        with contextlib.suppress(OSError, http.client.HTTPException):
            return sum(server["Voter"] for server in self.api("GET", "operator/raft/configuration")["Servers"]) == 3

    def start_agent(self, name):
        client = {"enabled": True, "servers": ["127.0.0.1:4601"], "network_interface": "lo"}
        client |= {"cpu_total_compute": 64_000, "memory_total_mb": 64_000, "gc_max_allocs": 10_000}
        client["options"] = {
            "driver.allowlist": "raw_exec",
            "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean",
        }
        agent = self.run(name, client=client, plugin=[{"raw_exec": {"config": {"enabled": True}}}])
        until(lambda: self.is_online(name), 0.05)
        return agent

    def is_online(self, agent):
        return any(node["Name"] == agent and node["Status"] == "ready" for node in self.api("GET", "nodes"))

    def start(self, name, default_delay=False, count=1):
        task = {"Name": "bench", "Driver": "raw_exec", "Config": {"command": PROGRAM[0], "args": PROGRAM[1:]}}
        task["Resources"] = {"CPU": 100, "MemoryMB": 128}
        # Without deployments, which Regent does not have.
        group = {"Name": "bench", "Count": count, "Tasks": [task], "Update": {"MaxParallel": 0}}
        if not default_delay:
            group["RestartPolicy"] = {"Delay": 0}
        self.api("POST", "jobs", {"Job": {"ID": name, "Type": "service", "TaskGroups": [group]}})

    def start_group(self, name, count):
        self.start(name, count=count)
        return [name]

    def stop(self, name):
        self.api("DELETE", f"job/{name}")

    def has_ended(self, name):
        return all(
            run["ClientStatus"] not in ("pending", "running") for run in self.api("GET", f"job/{name}/allocations")
        )


def start_each(system, prefix, count):
    names = [f"{prefix}-{number}" for number in range(count)]
    with ThreadPoolExecutor(CLIENTS) as clients:
        list(clients.map(system.start, names))
    return names


class Bench:
    """Measures one system. Times are in milliseconds."""

    def __init__(self, system):
        self.system = system
        self.listener = socket.create_server(("127.0.0.1", PORT), backlog=4096)
        self.listener.settimeout(TIMEOUT)
        self.programs = {}  # Connections by pid. A program ends when its connection is closed.
        self.agents = {"first": system.start_agent("first")}

    def timed(self, action, programs=1):
        """Returns the time from an action until a number of new programs run, and the result of the action."""
        start = time.monotonic()
        result = action()
        for _ in range(programs):
            connection, _ = self.listener.accept()
            connection.settimeout(TIMEOUT)
            self.programs[int(connection.recv(32))] = connection
        return (time.monotonic() - start) * 1000, result

    def stop(self, *names):
        for name in names:
            self.system.stop(name)
        for name in names:
            until(lambda: self.system.has_ended(name), 0.05)
        while self.programs:
            with self.programs.popitem()[1] as connection:
                assert connection.recv(1) == b"", "a stopped program wrote to its connection"

    def memory(self):
        """Returns the proportional memory of all processes in the namespace, except the programs and the benchmark."""
        time.sleep(SETTLE_TIME)
        pids = {int(path.name) for path in Path("/proc").glob("[0-9]*")} - {os.getpid(), *self.programs}
        return sum(megabytes(pid, "Pss") for pid in pids)

    def start(self, name):
        elapsed, _ = self.timed(lambda: self.system.start(name))
        self.stop(name)
        return elapsed

    def restart(self, name, default_delay=False):
        self.timed(lambda: self.system.start(name, default_delay))
        (pid,) = self.programs
        time.sleep(1)  # The program must fail while it runs, not during its start.
        elapsed, _ = self.timed(lambda: os.kill(pid, signal.SIGKILL))
        self.stop(name)
        return elapsed

    def lose_machines(self, trials):
        """Freezes the agent of a program, so that no connection closes. Two agents take turns."""
        self.timed(lambda: self.system.start("moved"))
        self.agents["second"] = self.system.start_agent("second")
        for trial in range(trials):
            name = list(self.agents)[trial % 2]
            (old,) = self.programs
            yield self.timed(lambda: self.agents[name].send_signal(signal.SIGSTOP))[0]
            self.agents[name].send_signal(signal.SIGCONT)
            self.programs.pop(old).recv(1)  # The agent ends the old copy.
            until(lambda: self.system.is_online(name), 0.05)
        self.stop("moved")

    def run(self, args):
        """Yields the id, title and value of each row."""
        system, count, median = self.system, args.sessions, statistics.median
        self.start("warm-up")
        idle = self.memory()
        yield "server", "memory of an idle server, MB", statistics.mean(megabytes(pid, "Rss") for pid in system.servers)
        yield "agent", "memory of an idle agent, MB", megabytes(self.agents["first"].pid, "Rss")

        elapsed, names = self.timed(lambda: start_each(system, "burst", count), count)
        yield "burst", f"{count} starts by {CLIENTS} clients, ms", elapsed
        yield "session", "memory per session, MB", (self.memory() - idle) / count
        self.stop(*names)
        elapsed, names = self.timed(lambda: system.start_group("group", count), count)
        yield "group", f"the same, in Nomad as one job with a count of {count}, ms", elapsed
        self.stop(*names)

        time.sleep(SETTLE_TIME)
        yield "start", "one start, ms", median(self.start(f"one-{n}") for n in range(args.trials))
        yield (
            "restart",
            "program killed, no restart delay, ms",
            median(self.restart(f"kill-{n}") for n in range(args.trials)),
        )
        yield "delay", "program killed, default delay, ms", self.restart("delayed", default_delay=True)
        yield "lost", "machine lost, equal timeouts, ms", median(self.lose_machines(args.losses))


def measure(args):
    """Measures one system. Runs in the new namespaces."""
    name, program, folder = args.measure
    with contextlib.ExitStack() as cleanup:
        system = {"Regent": Regent, "Nomad": Nomad}[name](program, Path(folder), cleanup)
        for row in Bench(system).run(args):
            print(f"{name}: {row[1]}: {row[2]:.1f}", file=sys.stderr)
            print(json.dumps(row))


def compare(args):
    rows, versions = {}, {}
    for name, program in {"Nomad": args.nomad, "Regent": args.regent}.items():
        program = os.path.abspath(shutil.which(program))
        versions[name] = subprocess.check_output([program, "--version"], text=True).split()[1].lstrip("v")
        folder = tempfile.mkdtemp(prefix="regent-bench-", dir="/var/tmp")  # /tmp can be in memory.
        os.sync()
        command = [*NAMESPACES, sys.executable, *sys.argv, "--measure", name, program, folder]
        result = subprocess.run(command, stdout=subprocess.PIPE)
        if result.returncode:
            sys.exit(f"error: failed to measure {name}; its logs are in {folder}")
        shutil.rmtree(folder)
        for key, title, value in map(json.loads, result.stdout.splitlines()):
            rows.setdefault(key, {"title": title})[name] = value
    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.write_text(json.dumps({"versions": versions, "sessions": args.sessions, "rows": rows}, indent=2))
    print(
        f"| | Nomad {versions['Nomad']} | Regent {versions['Regent']} | Nomad / Regent |\n| --- | ---: | ---: | ---: |"
    )
    for row in rows.values():
        print(f"| {row['title']} | {row['Nomad']:,.1f} | {row['Regent']:,.1f} | {row['Nomad'] / row['Regent']:.2f} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--regent", default="regent", metavar="PATH", help="Regent binary [default: %(default)s]")
    add("--nomad", default="nomad", metavar="PATH", help="Nomad binary [default: %(default)s]")
    add("--sessions", type=int, default=100, metavar="N", help="Sessions in a burst [default: %(default)s]")
    add("--trials", type=int, default=9, metavar="N", help="Single starts and restarts [default: %(default)s]")
    add("--losses", type=int, default=3, metavar="N", help="Lost machines [default: %(default)s]")
    add("--out", type=Path, default="target/nomad.json", metavar="FILE", help="Results as JSON [default: %(default)s]")
    add("--measure", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if min(args.sessions, args.trials, args.losses) < 1:
        parser.error("--sessions, --trials and --losses must be at least 1")
    if os.geteuid() != 0:
        parser.error("Nomad's client and the namespaces require root")
    for program in (args.regent, args.nomad, PROGRAM[0], "ip", "unshare"):
        if not shutil.which(program):
            parser.error(f"{program} was not found: install it")
    (measure if args.measure else compare)(args)


if __name__ == "__main__":
    main()
