"""Homes with random files, and checks that all of those are still there."""

import json
import shlex

from machines import eventually
from machines.cluster import assert_healthy

TEMPLATE = {
    "metadata": {"name": "idle"},
    "spec": {
        "command": ["sleep", "9999"],
        "defaultResources": {"cpu": "100m", "memory": "128Mi"},
        "onHostLost": "replace",
        "restart": "always",
    },
}
CHECKSUMS = "find . -type f -perm /400 | sort | xargs sha256sum; stat -c '%a %s' locked"
RANDOM_FILES = "head -c 300K /dev/urandom | split -b 30K"


class Home:
    """A home with a session of the same name. It has changed since its snapshot `first`."""

    def __init__(self, client, name):
        self.name = name
        self.start(client)
        # Regression: the file `locked` stopped all saves.
        self.change(client, f"echo x > locked; chmod 0 locked; {RANDOM_FILES}")
        self.snapshot(client, "first")
        self.first_checksums = self.checksums
        self.change(client, RANDOM_FILES)
        self.snapshot(client, "second")

    def start(self, client):
        client.run(f"regent session create idle --name {self.name} --home {self.name} --wait")

    def run(self, client, script):
        return client.run(f"regent session exec {self.name} -- sh -ec {shlex.quote(f'cd; {script}')}")

    def change(self, client, script):
        self.checksums = self.run(client, f"{script}; {CHECKSUMS}")

    def snapshot(self, client, name):
        client.run(f"regent home snapshot {self.name} {name}")

    def assert_files(self, client):
        found = self.run(client, CHECKSUMS)
        assert found == self.checksums, f"{self.name} has\n{found}\ninstead of\n{self.checksums}"

    def assert_first_snapshot(self, client):
        found = client.run(f"cd $(mktemp -d); regent home export {self.name}@first | tar -x; {CHECKSUMS}")
        assert found == self.first_checksums, f"{self.name}@first has\n{found}\ninstead of\n{self.first_checksums}"


def create_homes(nodes, count):
    nodes[0].run("regent template apply -f -", json.dumps(TEMPLATE))
    homes = [Home(nodes[0], f"home{number}") for number in range(count)]
    eventually(assert_healthy, *nodes)
    return homes


def verify(nodes, homes):
    """Compares all files, and lets restic read both copies of each repository."""
    client = nodes[0]
    eventually(assert_all_run, client)
    for home in homes:
        home.assert_files(client)
        home.assert_first_snapshot(client)
        # No save may add files while restic reads.
        client.run(f"regent session delete {home.name} --wait")
        home.snapshot(client, "last")
    eventually(assert_healthy, *nodes)
    for home in homes:
        key = client.json(f"regent home key {home.name}@first")
        for node in eventually(two_holders, nodes, key["repository"]):
            node.run(f"""
                cd {key["repository"]}; sha256sum --check --quiet lists/*
                RESTIC_PASSWORD={key["password"]} restic --repo . --no-lock --no-cache check --read-data""")


def assert_all_run(client):
    for session in client.json("regent session list"):
        if not session.get("deleted"):
            assert session["state"] == "running" and not session.get("agentOffline"), session


def two_holders(nodes, repository):
    holders = [node for node in nodes if node.path(repository).exists()]
    assert len(holders) == 2, f"{repository} has {len(holders)} copies"
    return holders
