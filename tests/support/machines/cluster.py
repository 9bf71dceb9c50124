"""Steps and checks that several cases share. Each takes the machine on which its commands run."""

import json
import re
import shlex

from machines import eventually

RESTORE = (
    "regent init --restore backup --recovery-key-file recovery.key --old-cluster-is-dead"
    " && regent cluster confirm-accounts"
)
RESTORE_WITH_TOKENS = RESTORE.replace(" && ", " --keep-tokens && ")
# Serves the files of its home.
TEMPLATE = {
    "metadata": {"name": "web"},
    "spec": {
        "command": ["sh", "-c", "cd; exec /usr/bin/python3 -m http.server --bind 127.0.0.1 $PORT"],
        "ports": [{"name": "http", "containerPort": 8080}],
        "defaultResources": {"cpu": "100m", "memory": "128Mi"},
        "onHostLost": "restore",
        "restart": "always",
    },
}


def create_cluster(network, fake_clock=False, store_size=None):
    """Boots three machines, and returns them once they are a healthy cluster."""
    machines = [network.boot(store_size=store_size) for _ in range(3)]
    if fake_clock:
        for machine in machines:
            machine.use_fake_clock()
    init_and_join(*machines)
    eventually(assert_healthy, *machines)
    return machines


def init_and_join(first, *others):
    """Runs `regent init` and the two commands that it prints."""
    for machine, command in zip(others, join_commands(first.run("regent init")), strict=True):
        machine.run(command)


def join_commands(output):
    return re.findall(r"sudo (regent join \S+(?: --replace \S+)?)", output)


def join_command(node, flags=""):
    return "regent join " + node.run(f"regent cluster add {flags}")


def replace(dead, node, host=None, disk_size=None):
    """Returns a new machine that has taken the place of `dead`."""
    successor = node.network.boot(host, disk_size=disk_size)
    eventually(node.run, f"regent agent get {dead.name} | grep -i offline")
    flag = f"--replace {dead.name}"
    successor.run(f"{join_command(node, flag)} {flag}")
    return successor


def wait_for(client, command, condition):
    """Repeats a command of `regent` until its JSON meets a condition of jq. Returns that JSON."""
    query = f"if {condition} then . else halt_error end"
    return json.loads(eventually(client.run, f"{command} -o json | jq {shlex.quote(query)}"))


def assert_healthy(*nodes):
    """Checks that these are all nodes, that they tolerate the loss of a minority, and that there is no problem."""
    status = nodes[0].json("regent cluster status")
    assert sorted(member["http"] for member in status["members"]) == sorted(node.url for node in nodes), status
    assert all(member["voter"] and member["reachable"] for member in status["members"]), status
    assert len(status["homeStores"]) == len(nodes), status
    assert {problem["code"] for problem in status["problems"]} <= {"two_voters"}, status
    assert status["failureTolerance"] == (len(nodes) - 1) // 2, status


def assert_problems(node, *codes):
    """Checks that the status has exactly these problems, apart from the number of voters."""
    problems = node.json("regent cluster status")["problems"]
    assert {problem["code"] for problem in problems} - {"two_voters"} == set(codes), problems


def log_in(laptop, node):
    """Stores the login of a new admin, with the CA in ca.pem."""
    password = "a password for the tests"
    node.run("regent user create anna --role admin --password-file -", password)
    urls = ",".join(member["http"] for member in node.json("regent cluster status")["members"])
    laptop.write("ca.pem", node.run("regent cluster ca"))
    laptop.run(f"regent login anna --url {urls} --ca-file ca.pem --password-file -", password)


def start_session(client, name, host):
    """Starts a session on the machine `host`, with a home of the same name."""
    client.run("regent template apply -f -", json.dumps(TEMPLATE))
    others = set(client.run("regent agent list -o name").split()) - {host.name}
    for agent in others:
        client.run(f"regent agent cordon {agent}")
    client.run(f"regent session create web --name {name} --home {name} --wait")
    for agent in others:
        client.run(f"regent agent uncordon {agent}")


def write_note(client, session, text):
    client.run(f"regent session exec {session} -- sh -c 'echo {text} > ~/note.txt'")


def assert_note(client, session, text):
    found = client.run(f"regent session exec {session} -- sh -c 'cat ~/note.txt'")
    assert found == text, found


def take_snapshot(client, session, name):
    """Takes a snapshot in which the note has the name of that snapshot."""
    write_note(client, session, name)
    client.run(f"regent home snapshot {session} {name}")


def assert_snapshots(client, home, *names):
    for name in names:
        found = client.run(f"rm -f copy; regent home cp {home}@{name}:note.txt copy >&2; cat copy")
        assert found == name, found
