"""Work of a program that was written for the former version, and runs through an upgrade with that version's Python client.

Usage, with an admin's REGENT_URL, REGENT_TOKEN and REGENT_CA_FILE: former_work.py FOLDER TEMPLATE

The suite and this program take turns by creating files in FOLDER:

    ready       the work has begun on the former version
    hold        the last node is about to be replaced
    holding     a command is running. The former version fails it after five minutes, so it cannot begin earlier.
    upgraded    all nodes have the new version, and the feature level has risen

The exit code is 0 if no command was lost or repeated, the temporary homes have their files, and no user has gained or lost access.
"""

import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
FOLDER, TEMPLATE = Path(sys.argv[1]), sys.argv[2]
FORMER = re.search(r"(?m)^former=(\w+)", (HERE / "build_former.sh").read_text())[1]
subprocess.run(
    f"git archive {FORMER} clients/python/src | tar -x -C {FOLDER}", shell=True, check=True, cwd=HERE.parents[2]
)
sys.path.insert(0, str(FOLDER / "clients/python/src"))

from regent_client import ApiError, Client  # noqa: E402

# Longest upgrade, and longest request, in seconds.
UPGRADE_TIMEOUT = 1800
REQUEST_TIMEOUT = 120
QUEUED = 30
# Lists of a template or agent. The former version takes an empty list for none.
LISTS = {"empty": [], "of-ann": ["ann"], "of-deleted": ["deleted"]}

admin = Client(timeout=REQUEST_TIMEOUT)


def main():
    steady, slow, late = Recorder("steady"), Recorder("slow"), Recorder("late")
    users = create_lists()
    access = probe_access(users)
    assert any(access.values()) and not all(access.values()), access
    sessions = [start_session(name) for name in ("awake", "asleep")]
    sessions[1].hibernate()
    sessions[1].wait("hibernated")
    queued = [admin.commands.create("late", "record", number) for number in range(QUEUED)]

    steady.start()
    with ThreadPoolExecutor() as pool:
        sending = pool.submit(send_until_upgraded)
        (FOLDER / "ready").touch()
        wait_for("hold")
        slow.start()
        queued += [admin.commands.create("slow", "hold", 0)]
        queued += [admin.commands.create("slow", "record", number) for number in range(1, QUEUED)]
        sent = sending.result()
    late.start()

    assert [admin.commands.wait(command) for command in queued] == [*range(QUEUED)] * 2
    assert steady.numbers == [*range(sent)], steady.numbers
    assert slow.numbers == late.numbers == [*range(QUEUED)], (slow.numbers, late.numbers)
    assert probe_access(users) == access
    sessions[1].wake()
    for session in sessions:
        session.wait("running")
        assert session.run("cat ~/note").stdout == session.name
    clean_up(sessions)
    print(f"   the former client sent {sent} commands through the upgrade")


class Recorder:
    """An agent that notes the number in each command that it runs."""

    def __init__(self, name):
        admin.request("POST", "agents/register", {"agentId": name})
        token = admin.request("POST", f"agents/{name}/token")["token"]
        self.numbers = []
        self.agent = Client(token=token).agent(name, ttl=60)
        self.agent.on("record")(self.record)
        self.agent.on("hold")(self.hold)

    def start(self):
        threading.Thread(target=self.agent.run, daemon=True).start()

    def record(self, command):
        self.numbers.append(command.payload)
        return command.payload

    def hold(self, command):
        self.record(command)
        (FOLDER / "holding").touch()
        wait_for("upgraded")
        return command.payload


def send_until_upgraded():
    for number in range(UPGRADE_TIMEOUT):
        if (FOLDER / "upgraded").exists():
            return number
        assert admin.commands.send("steady", "record", number) == number
        # Leaves moments in which the suite can compare the nodes at one revision.
        time.sleep(1)
    raise TimeoutError("the upgrade has not ended")


def create_lists():
    """Returns the clients of one user who is in some lists, and of one who is in none."""
    for name in "ann", "eve", "deleted":
        admin.request("POST", "users", {"username": name, "password": "p" * 20})
    for name, users in LISTS.items():
        spec = {"command": ["true"], "allowedUsers": users}
        admin.request("POST", "templates", {"metadata": {"name": name}, "spec": spec})
        admin.request("POST", "agents/register", {"agentId": name, "senders": {"users": users}})
        if users:
            admin.request("PUT", f"lease-prefixes/{name}%2F", {"users": users})
    admin.request("DELETE", "users/deleted")
    tokens = {name: admin.request("POST", "tokens", {"user": name, "permanent": True}) for name in ("ann", "eve")}
    return {name: Client(token=token["token"], timeout=REQUEST_TIMEOUT) for name, token in tokens.items()}


def probe_access(users):
    def is_allowed(client, *request):
        try:
            client.request(*request)
        except ApiError as error:
            assert error.status in (403, 404), error
            return False
        return True

    access = {}
    for user, client in users.items():
        for name in LISTS:
            lease = f"leases/{name}%2F{user}-{time.time_ns()}/acquire"
            access[user, name, "template"] = is_allowed(client, "GET", f"templates/{name}")
            access[user, name, "sender"] = is_allowed(client, "POST", f"agents/{name}/commands", {"action": "probe"})
            access[user, name, "lease"] = is_allowed(client, "POST", lease, {"holder": user, "ttlMs": 1000})
    return access


def start_session(name):
    session = admin.sessions.create(TEMPLATE, name=f"temporary-{name}")
    session.run(f"printf %s {session.name} > ~/note")
    return session


def clean_up(sessions):
    for session in sessions:
        admin.request("DELETE", f"sessions/{session.name}?erase=true")
        session.wait("terminated")
    # The agents end with an error when their tokens are gone.
    threading.excepthook = lambda _: None
    for name in "steady", "slow", "late", *LISTS:
        admin.request("DELETE", f"agents/{name}")


def wait_for(name):
    deadline = time.monotonic() + UPGRADE_TIMEOUT
    while not (FOLDER / name).exists():
        assert time.monotonic() < deadline, f"the suite has not created {name}"
        time.sleep(0.2)


main()
