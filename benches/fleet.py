"""Measures one command to a whole fleet, until the sender has all results.

    just bench-fleet [--simulated N...] [--machines N]

The first table has three nodes and simulated agents, which answer at once. The second compares three nodes and processes of
`regent agent serve` with one master and minions of Salt. There, each machine runs the same shell script, and returns its output.

Each measurement runs alone, in new namespaces that have only loopback. That requires root and iproute2. Times are medians, after
one round that warms up. Memory is read while the fleet is idle, so it omits the process that a minion forks for each job.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import simulated_agents
from dev_cluster import TIMEOUT, DevCluster, until
from processes import NAMESPACES, megabytes, with_descendants

LABELS = {"fleet": "bench"}
ACTION = "greet"
GREETING = "hello"
PAGE_SIZE = 1000
# Seconds without load before memory is read.
SETTLE_TIME = 5
# Memory to plan for a minion and the process of its job.
MINION_BYTES = 200e6
# Machines that start at the same time. A minion needs seconds of processor time for that.
BATCH = 8

Figures = dict[str, float]


class Cluster:
    """Three nodes with the timeouts of `regent server`."""

    def __init__(self, regent: str, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.dev = cleanup.enter_context(DevCluster.start(regent, folder / "dev", "--stale-after", "30s"))
        self.servers = [node["pid"] for node in self.dev.file["nodes"]]

    def roll_out(self) -> dict[str, Any]:
        """Returns the result of each agent."""
        rollout = self.dev.api("POST", f"rollouts?wait={TIMEOUT - 1}s", {"labels": LABELS, "action": ACTION})
        assert rollout["status"] == "completed", rollout
        return {row["agentId"]: row["result"] for row in self.rows(f"rollouts/{rollout['name']}/agents?")}

    def leading_agents(self) -> int:
        selector = "".join(f"label={key}={value}&" for key, value in LABELS.items())
        return sum(agent["token"] is not None for agent in self.rows(f"agents?{selector}"))

    def rows(self, target: str) -> list[dict[str, Any]]:
        rows, cursor = [], ""
        while True:
            page = self.dev.api("GET", f"{target}limit={PAGE_SIZE}{cursor}")
            rows += page["agents"]
            if not page.get("nextCursor"):
                return rows
            cursor = f"&cursor={page['nextCursor']}"


class Regent:
    def __init__(self, args: argparse.Namespace, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.program = args.regent
        self.folder = folder
        self.cluster = Cluster(args.regent, folder, cleanup)
        self.servers = self.cluster.servers
        self.variables = {"REGENT_URL": ",".join(node["http"] for node in self.cluster.dev.file["nodes"])}

    def start_machine(self, name: str) -> subprocess.Popen[bytes]:
        self.cluster.dev.api("POST", "agents/register", {"agentId": name, "labels": LABELS})
        token = self.cluster.dev.api("POST", f"agents/{name}/token")["token"]
        command = [self.program, "agent", "serve", name, "--actions", self.folder / "actions"]
        variables = os.environ | self.variables | {"REGENT_TOKEN": token, "REGENT_LOG": "warn"}
        return subprocess.Popen(command, env=variables)

    def are_ready(self, names: list[str]) -> bool:
        return all(self.cluster.dev.api("GET", f"agents/{name}")["token"] for name in names)

    def send(self) -> dict[str, Any]:
        return self.cluster.roll_out()

    def send_from_command_line(self) -> str:
        selector = [f"--label={key}={value}" for key, value in LABELS.items()]
        command = [self.program, "command", "send", *selector, ACTION, "--wait"]
        variables = os.environ | self.variables | {"REGENT_TOKEN": self.cluster.dev.file["admin_token"]}
        return subprocess.run(command, env=variables, check=True, capture_output=True, text=True).stdout


class Salt:
    """Has Salt's defaults, apart from its folders and addresses."""

    def __init__(self, _args: argparse.Namespace, folder: Path, cleanup: contextlib.ExitStack) -> None:
        # Only here, because its libraries would otherwise be in the process that measures Regent.
        import salt.client

        assert len(Path("/proc/net/route").read_text().splitlines()) <= 1, "Salt must reach only loopback"
        # Salt resolves the name of its machine.
        socket.sethostname("localhost")
        self.folder = folder
        self.script = str(folder / "actions" / ACTION)
        self.servers = [self.start("master", "master", interface="127.0.0.1", auto_accept=True).pid]
        until(lambda: list(folder.glob("master/**/publish_pull.ipc")), 0.1)
        self.client = cleanup.enter_context(salt.client.LocalClient(str(folder / "master/master")))

    def start(self, role: str, name: str, **settings: object) -> subprocess.Popen[bytes]:
        root = self.folder / name
        root.mkdir()
        settings |= {"root_dir": str(root), "id": name, "enable_fqdns_grains": False, "log_level": "critical"}
        (root / role).write_text(json.dumps(settings))
        return subprocess.Popen([Path(sys.executable).with_name(f"salt-{role}"), "--config-dir", root])

    def start_machine(self, name: str) -> subprocess.Popen[bytes]:
        return self.start("minion", name, master="127.0.0.1")

    def are_ready(self, names: list[str]) -> bool:
        if not all(list(self.folder.glob(f"master/**/minions/{name}")) for name in names):
            return False
        return self.client.cmd(names, "test.ping", tgt_type="list", timeout=1) == dict.fromkeys(names, True)

    def send(self) -> dict[str, Any]:
        return self.client.cmd("*", "cmd.run", [self.script], timeout=TIMEOUT)

    def send_from_command_line(self) -> str:
        command: list[str | Path] = [Path(sys.executable).with_name("salt"), "--config-dir", self.folder / "master"]
        command += [f"--timeout={TIMEOUT}", "*", "cmd.run", self.script]
        return subprocess.check_output(command, text=True)


def times(rounds: int, send: Callable[[], object], expected: object) -> list[float]:
    seconds = []
    for _ in range(1 + rounds):
        start = time.perf_counter()
        answer = send()
        seconds.append(time.perf_counter() - start)
        assert answer == expected, str(answer)[:2000]
    return seconds[1:]


def measure_simulated(args: argparse.Namespace, folder: Path, cleanup: contextlib.ExitStack) -> Figures:
    cluster = Cluster(args.regent, folder, cleanup)
    names = [f"agent-{number}" for number in range(args.machines)]
    agents = multiprocessing.Process(target=simulated_agents.main, args=(cluster.dev, names, LABELS, args.ttl))
    agents.start()
    cleanup.callback(agents.kill)
    until(lambda: not agents.is_alive() or cluster.leading_agents() == len(names), 1)
    assert agents.is_alive(), "an agent has failed"
    seconds = times(args.rounds, cluster.roll_out, {name: name for name in names})
    largest_node = max(megabytes(pid, "Rss") for pid in cluster.servers)
    return {"median": statistics.median(seconds), "slowest": max(seconds), "node": largest_node}


def measure_machines(args: argparse.Namespace, folder: Path, cleanup: contextlib.ExitStack) -> Figures:
    script = folder / "actions" / ACTION
    script.parent.mkdir()
    script.write_text(f"#!/bin/sh\nprintf {GREETING}\n")
    script.chmod(0o755)
    system: Regent | Salt = (Salt if args.measure == "salt" else Regent)(args, folder, cleanup)
    names = [f"machine-{number}" for number in range(args.machines)]
    machines: list[subprocess.Popen[bytes]] = []
    for first in range(0, len(names), BATCH):
        batch = names[first : first + BATCH]
        machines += map(system.start_machine, batch)
        until(lambda: system.are_ready(batch), 0.5)

    by_api = times(args.rounds, system.send, dict.fromkeys(names, GREETING))
    by_command_line = times(args.rounds, lambda: system.send_from_command_line().count(GREETING), len(names))
    time.sleep(SETTLE_TIME)
    pids = with_descendants(machine.pid for machine in machines)
    figures = {
        "all results through the API, ms": 1000 * statistics.median(by_api),
        "the same for each machine, ms": 1000 * statistics.median(by_api) / len(names),
        "all results on the command line, ms": 1000 * statistics.median(by_command_line),
        # The machines share the pages of their program here. Real ones do not, so RSS is closer to their need.
        "memory of each machine, RSS, MB": sum(megabytes(pid, "Rss") for pid in pids) / len(names),
        "memory of each machine, PSS, MB": sum(megabytes(pid, "Pss") for pid in pids) / len(names),
        "memory of all servers, PSS, MB": sum(megabytes(pid, "Pss") for pid in with_descendants(system.servers)),
    }
    for machine in machines:
        machine.kill()
    return figures


def in_namespaces(args: argparse.Namespace, system: str, machines: int) -> Figures:
    # Otherwise this measurement would wait for the cached data of the previous one.
    os.sync()
    with tempfile.TemporaryDirectory(dir=args.data) as folder:
        command = [*NAMESPACES, "unshare", "--uts", sys.executable, "-B", __file__, *sys.argv[1:]]
        command += ["--measure", system, "--machines", str(machines), "--data", folder]
        subprocess.run(command, check=True, stdout=sys.stderr)
        return json.loads(Path(folder, "figures.json").read_text())


def print_simulated(args: argparse.Namespace) -> None:
    rows = {count: in_namespaces(args, "simulated", count) for count in args.simulated}
    first = rows[args.simulated[0]]["median"]
    print("| agents | all results, ms | slowest round, ms | times the first row | largest node, RSS, MB |")
    print("| ---: | ---: | ---: | ---: | ---: |")
    for count, row in rows.items():
        median, slowest = row["median"], row["slowest"]
        print(f"| {count:,} | {1000 * median:.0f} | {1000 * slowest:.0f} | {median / first:.1f} | {row['node']:.0f} |")


def print_comparison(args: argparse.Namespace) -> None:
    import salt.version

    peer, own = (in_namespaces(args, system, args.machines) for system in ("salt", "regent"))
    print(f"\n| {args.machines} machines | Salt {salt.version.__version__} | Regent | Regent / Salt |")
    print("| --- | ---: | ---: | ---: |")
    for row in own:
        print(f"| {row} | {peer[row]:.1f} | {own[row]:.1f} | {own[row] / peer[row]:.3f} |")


def minions_that_fit() -> int:
    kibibytes = Path("/proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]
    return int(int(kibibytes) * 1024 / MINION_BYTES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    parser.add_argument(
        "--simulated", type=int, nargs="*", default=[1000, 10_000], help="sizes of fleets [default: 1000 10000]"
    )
    parser.add_argument(
        "--ttl",
        type=float,
        default=5,
        help="seconds of the leases of simulated agents [default: 5, as for real ones]",
    )
    parser.add_argument(
        "--machines", type=int, default=minions_that_fit(), help="0 skips Salt [default: as many as fit into memory]"
    )
    parser.add_argument("--rounds", type=int, default=5, help="commands to each fleet [default: 5]")
    parser.add_argument("--data", type=Path, help="folder on the disk to measure [default: that for temporary files]")
    parser.add_argument("--measure", choices=["simulated", "regent", "salt"], help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.measure:
        with contextlib.ExitStack() as cleanup:
            measure = measure_simulated if args.measure == "simulated" else measure_machines
            (args.data / "figures.json").write_text(json.dumps(measure(args, args.data.resolve(), cleanup)))
        return
    if args.simulated:
        print_simulated(args)
    if args.machines:
        print_comparison(args)


if __name__ == "__main__":
    main()
