"""Thirty users take turns on three machines with four places each. After the set-up, the admin only reads."""

import json
from concurrent.futures import ThreadPoolExecutor

from machines import eventually
from machines.cluster import assert_healthy, create_cluster, wait_for

USERS = 30
PLACES = 4
TEMPLATE = {
    "metadata": {"name": "idle"},
    "spec": {
        "command": ["sleep", "9999"],
        "defaultResources": {"memory": "128Mi"},
        "persistentHome": True,
        "hibernate": "restart",
        "whenFull": "queue",
    },
}
# Only programs that are in two scans have certainly run at the same time.
COUNT_PROGRAMS = "for scan in 1 2; do pgrep -xf 'sleep 9999'; done | sort | uniq -d | wc -l"


def thirty_users_take_turns_on_twelve_places(network):
    nodes = create_cluster(network)
    for node in nodes:
        node.run(f"regent agent register {node.name} --max-sessions {PLACES}")
    nodes[0].run("regent template apply -f -", json.dumps(TEMPLATE))
    network.laptop.write("ca.pem", nodes[0].run("regent cluster ca"))
    users = [User(f"user{number}", network.laptop, nodes) for number in range(USERS)]

    concurrently(users, lambda user: user.regent(f"session create idle --name {user.name}"))
    take_turns(nodes, users)
    concurrently(users, lambda user: user.regent(f"session wake {user.name}"))
    take_turns(nodes, users)

    assert any(len(set(user.hosts)) > 1 for user in users), "no session has changed its machine"
    eventually(assert_healthy, *nodes)


def take_turns(nodes, users):
    """Waits until all places are taken, and then gives each user a turn."""
    wait_for(nodes[0], "regent session list --state running", f"length == {len(nodes) * PLACES}")
    programs = concurrently(users, User.take_turn)
    assert max(programs) == PLACES, programs


def concurrently(users, action):
    with ThreadPoolExecutor(len(users)) as pool:
        return list(pool.map(action, users))


class User:
    """A user with a session of the same name."""

    def __init__(self, name, laptop, nodes):
        self.name = name
        self.laptop = laptop
        self.nodes = nodes
        # The machine of each turn.
        self.hosts = []
        nodes[0].run(f"regent user create {name} --password-file -", "a long one, and never used")
        self.token = nodes[0].run(f"regent token create --user {name}")

    def regent(self, arguments):
        urls = ",".join(node.url for node in self.nodes)
        return self.laptop.run(f"REGENT_URL={urls} REGENT_CA_FILE=ca.pem REGENT_TOKEN={self.token} regent {arguments}")

    def take_turn(self):
        """Waits for a place, extends her file, and gives the place back. Returns the number of programs on the host."""
        # The session exists, so this only waits for it.
        session = json.loads(self.regent(f"session create idle --name {self.name} --wait -o json"))
        [host] = [node for node in self.nodes if node.name == session["agentId"]]
        self.hosts.append(host)
        programs = int(host.run(COUNT_PROGRAMS))

        file = self.regent(f"session exec {self.name} -- sh -c 'cd; echo {self.name} >> file; cat file'")
        assert file.splitlines() == [self.name] * len(self.hosts), file
        self.regent(f"session hibernate {self.name} --wait")
        return programs
