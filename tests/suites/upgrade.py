#!/usr/bin/env python3
"""Upgrades and downgrades a cluster node by node under load: tests/suites/upgrade.py OLD_BINARY NEW_BINARY

The old binary creates three nodes, an agent and sessions. After each step, every acknowledged write must be on every
node, the agent must be online, the sessions must have their first processes, and both command lines must work.
"""

import http.client
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

# Timeout of a condition in seconds; far above the time that a busy machine needs.
TIMEOUT = 180
# Writes that each node must acknowledge after a step.
WRITES = 10
# Pause between the writes of one client in seconds. Bounds the number of records.
WRITE_INTERVAL = 0.1


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not (found := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
    return found


def has_ended(pid):
    """Returns whether a process has released its ports and locks. A zombie has not while one of its threads runs."""
    try:
        threads = [(task / "stat").read_text() for task in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return not Path(f"/proc/{pid}").exists()
    return all(stat.rpartition(")")[2].split()[0] in "ZX" for stat in threads)


def install(binary, folder):
    """Replaces the installed program like a package manager, and returns its path."""
    return Path(shutil.copy(binary, folder / "regent.new")).replace(folder / "regent")


class Cluster:
    def __init__(self, folder, binaries):
        self.folder, self.binaries = folder, binaries
        file = json.loads((folder / "dev.json").read_text())
        self.nodes, self.agent, self.token = file["nodes"], file["agents"][0], file["admin_token"]
        self.children = []
        self.sessions = {}
        self.acknowledged = [[] for _ in self.nodes]

    def call(self, node, path, body=None):
        """Returns the body of a successful response, or None."""
        connection = http.client.HTTPConnection(node["http"].removeprefix("http://"), timeout=30)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return json.load(response) if response.status < 300 else None
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def cli(self, version, *args):
        urls = ",".join(node["http"] for node in self.nodes)
        env = {**os.environ, "REGENT_URL": urls, "REGENT_TOKEN": self.token}
        command = [self.binaries[version], *args]

        def attempt():
            done = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT, check=False)
            return done.returncode == 0 and done

        # On a busy machine, the cluster can lose its leader for longer than a command retries.
        return wait_for(" ".join(command), attempt).stdout

    def write(self, index):
        """Creates records with unique names through one node, forever."""
        for number in itertools.count():
            name = f"record-{index}-{number}"
            if self.call(self.nodes[index], "/api/v1/agents/register", {"agentId": name, "platform": "none"}):
                self.acknowledged[index].append(name)
            time.sleep(WRITE_INTERVAL)

    def start_session(self, version):
        name = f"session-{len(self.sessions)}"
        self.cli(version, "session", "create", "sleep", "--name", name, "--queue", "--wait")
        self.sessions[name] = self.identity(name)

    def identity(self, name):
        session = json.loads(self.cli("new", "session", "get", name, "--output", "json"))
        pid = session["metadata"]["pid"]
        assert session["state"] == "running" and not has_ended(pid), session
        return session["generation"], pid

    def restart(self, process, version):
        """Stops a node or the agent, and starts it with a version."""
        print(f"{'agent' if process is self.agent else 'node'} {process['id']}: {version} version", flush=True)
        program = self.binaries[version]
        if process is self.agent:
            program = install(program, self.folder)
            # Until its restart, the agent starts sessions with the shim of the other version.
            self.start_session(version)
        if not has_ended(process["pid"]):
            os.kill(process["pid"], signal.SIGTERM)
        wait_for("the end of the process", lambda: has_ended(process["pid"]))
        with open(self.folder / f"{process['id']}.restarted.log", "a") as log:
            command = [program, *process["command"][1:]]
            self.children.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        process["pid"] = self.children[-1].pid

    def switch(self, processes, version):
        for process in processes:
            self.restart(process, version)
            self.check(version)

    def check(self, version):
        goals = [len(names) + WRITES for names in self.acknowledged]
        wait_for(
            "writes through all nodes", lambda: all(len(a) >= b for a, b in zip(self.acknowledged, goals, strict=False))
        )
        # The session starts only if the agent is connected.
        wait_for("the agent", lambda: self.get(self.nodes[0], f"agents/{self.agent['id']}")["status"] == "online")
        self.start_session(version)
        for name, identity in self.sessions.items():
            assert self.identity(name) == identity, f"{name} was started again"
        for noun in "session", "template", "user":
            self.cli("old", noun, "list")
        expected = {name for names in self.acknowledged for name in list(names)}
        for node in self.nodes:
            lost = expected - set(self.records(node))
            assert not lost, f"node {node['id']} lacks acknowledged writes: {sorted(lost)}"
            problems = self.get(node, "cluster")["problems"]
            assert not any(one["code"] in ("node_diverged", "states_differ") for one in problems), problems

    def get(self, node, path):
        return wait_for(f"{path} from node {node['id']}", lambda: self.call(node, f"/api/v1/{path}"))

    def records(self, node):
        page = self.get(node, "agents?limit=1000")
        while True:
            yield from (agent["agentId"] for agent in page["agents"])
            if "nextCursor" not in page:
                return
            page = self.get(node, f"agents?limit=1000&cursor={page['nextCursor']}")

    def supported_level(self, node):
        return wait_for("the version", lambda: self.call(node, "/version"))["featureLevel"]


def run(cluster):
    nodes, agent = cluster.nodes, cluster.agent
    for index in range(len(nodes)):
        threading.Thread(target=cluster.write, args=[index], daemon=True).start()
    cluster.check("old")
    old_level = cluster.supported_level(nodes[0])

    # The feature level cannot rise while one node has the old version.
    cluster.switch([*nodes[:-1], agent], "new")
    cluster.switch([agent, *nodes[:-1]], "old")
    cluster.switch([*nodes, agent], "new")
    level = cluster.supported_level(nodes[0])
    wait_for(f"feature level {level}", lambda: cluster.get(nodes[0], "cluster")["featureLevel"] == level)
    if level == old_level:
        cluster.switch([agent, *nodes], "old")
    else:
        wait_for("the level on node 3", lambda: cluster.get(nodes[-1], "cluster")["featureLevel"] == level)
        cluster.restart(nodes[-1], "old")
        assert cluster.children[-1].wait(TIMEOUT) != 0
        assert "feature level" in (cluster.folder / f"{nodes[-1]['id']}.restarted.log").read_text()
        print(f"the old version refuses feature level {level}")
        cluster.switch(nodes[-1:], "new")
    print(f"passed: {sum(map(len, cluster.acknowledged))} writes and {len(cluster.sessions)} sessions were kept")


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    binaries = {"old": os.path.abspath(sys.argv[1]), "new": os.path.abspath(sys.argv[2])}
    folder = Path(tempfile.mkdtemp(prefix="regent-upgrade-"))
    print(f"logs and data are in {folder} until the test has passed", flush=True)
    command = [install(binaries["old"], folder), "dev", "--http-port", "0", "--data", folder]
    with open(folder / "dev.log", "w") as log:
        dev = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, text=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    cluster = None
    try:
        assert any(line.startswith("ready ") for line in dev.stdout), "the cluster did not start"
        cluster = Cluster(folder, binaries)
        run(cluster)
    finally:
        # All nodes, agents and sessions end with `regent dev`.
        dev.terminate()
        for process in [dev, *(cluster.children if cluster else [])]:
            process.wait(TIMEOUT)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
