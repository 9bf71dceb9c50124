"""Homes that record the checksums of each state, so that any of their saves can be verified."""

import json
import shlex

from machines import eventually
from machines.cluster import assert_healthy, init_and_join

MIB = 1 << 20
# The pattern skips the staged file, which no save has.
CHECKSUMS = "sha256sum *"
SPEC = {
    "command": ["sleep", "9999"],
    "defaultResources": {"cpu": "100m", "memory": "128Mi"},
    "onHostLost": "restore",
    "restart": "always",
    "saveExclude": ["/.staged"],
    # Only requests cause saves.
    "saveInterval": "1h",
}


def start_cluster(machines):
    """Makes a healthy cluster of three machines, whose sessions leave a lost machine after a short timeout."""
    init_and_join(*machines)
    for machine in machines:
        shorten_host_timeout(machine)
    eventually(assert_healthy, *machines)
    return machines


def shorten_host_timeout(machine):
    machine.run("""echo 'host-timeout = "5s"' >> /etc/regent-agent/agent.toml; systemctl restart 'regent-agent@*'""")


def create_homes(nodes, count, mebibytes, **spec):
    """Returns homes that are spread evenly over the machines. Each has the snapshot `first`."""
    homes = [Home(nodes, f"home{number}", nodes[number % len(nodes)], **spec) for number in range(count)]
    for home in homes:
        home.write("fixed", f"head -c {mebibytes}M /dev/urandom")
        home.snapshot("first")
    eventually(assert_healthy, *nodes)
    return homes


class Home:
    """A home with a template and a session of the same name. Each change replaces one file atomically."""

    def __init__(self, nodes, name, host, **spec):
        """Commands run on the first connected machine of `nodes`, which the caller may change."""
        self.nodes = nodes
        self.name = name
        self.states = []
        self.snapshots = {}
        template = {"metadata": {"name": name}, "spec": SPEC | spec}
        self.client.run("regent template apply -f -", json.dumps(template))
        others = [node.name for node in nodes if node != host]
        self.client.run(f"""
            for agent in {" ".join(others)}; do regent agent cordon $agent; done
            regent session create {name} --name {name} --home {name} --wait
            for agent in {" ".join(others)}; do regent agent uncordon $agent; done""")
        self.write_note()

    @property
    def client(self):
        return next(node for node in self.nodes if node.is_connected)

    def session(self):
        return self.client.json(f"regent session get {self.name}")

    def host(self):
        agent = self.session()["agentId"]
        return next(node for node in self.nodes if node.name == agent)

    def run(self, script):
        command = f"regent session exec {self.name} -- sh -ec {shlex.quote(f'cd; {script}')}"
        return eventually(self.client.run, command)

    def write(self, file, command):
        self.states.append(self.run(f"{command} > .staged; sync .staged; mv .staged {file}; sync .; {CHECKSUMS}"))

    def write_note(self):
        self.write(f"{self.name}.note", f"echo {len(self.states)}")

    def snapshot(self, name=None):
        name = name or f"state{len(self.states)}"
        self.client.run(f"regent home snapshot {self.name} {name}")
        self.snapshots[name] = self.states[-1]
        return name

    def leave_garbage(self, mebibytes):
        """Leaves so much unused that the next save is a fork. That shares some packs, and stores a part of another again."""
        self.write("scratch", f"head -c {mebibytes + 1}M /dev/urandom")
        self.snapshot()
        self.write("scratch", "head -c 1M scratch")
        self.snapshot()
        self.write_note()

    def fork(self):
        self.leave_garbage(8)
        base = self.repository()
        self.snapshot()
        assert self.repository() != base, f"{self.name} has not left {base}"

    def history(self):
        """Returns the kept saves, newest first."""
        return self.client.json(f"regent home history {self.name}")

    def key(self, save=None):
        return self.client.json(f"regent home key {self.name}@{save or self.history()[0]['name']}")

    def repository(self, save=None):
        return self.key(save)["repository"].rpartition("/")[2]

    def exported(self, save):
        export = f"regent home export {self.name}@{save} | tar -x"
        return self.client.run(
            f"mkdir /tmp/export; trap 'rm -r /tmp/export' EXIT; cd /tmp/export; {export}; {CHECKSUMS}"
        )

    def assert_runs(self):
        session = self.session()
        assert session["state"] == "running" and not session.get("agentOffline"), session

    def assert_files(self):
        found = self.run(CHECKSUMS)
        assert found == self.states[-1], f"{self.name} has\n{found}\ninstead of\n{self.states[-1]}"

    def assert_saved(self):
        assert self.exported(self.history()[0]["name"]) == self.states[-1], f"{self.name} has unsaved changes"

    def assert_history(self):
        """Checks that each snapshot has its state, and each other save one of the recorded states."""
        names = [save["name"] for save in self.history()]
        assert set(self.snapshots) <= set(names), f"{self.name} has only the saves {names}"
        for name in names:
            found = self.exported(name)
            expected = [self.snapshots[name]] if name in self.snapshots else self.states
            assert found in expected, f"{self.name}@{name} has\n{found}\ninstead of one of {expected}"


def assert_saves_go_on(homes):
    """Changes each home, and waits for its periodic save."""
    for home in homes:
        home.write_note()
    for home in homes:
        eventually(home.assert_saved)


def problem_codes(status):
    return {problem["code"] for problem in status["problems"]}
