"""Work that goes on during an upgrade: a writer for each node, sessions, and the holder of a lease."""

import http.client
import json
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from machines import eventually

TABLES = "agents commands homes leases sessions templates users".split()
# Writes that each node must acknowledge after a step.
WRITES = 10
WRITE_INTERVAL = 0.05


class Load:
    def __init__(self, machines):
        self.machines = machines
        self.admin = admin = machines[0]
        admin.run("regent cluster ca > /opt/ca.pem; regent user create robot --role admin --password-file -", "p" * 20)
        self.token = admin.run("regent token create --user robot --permanent")
        self.tls = ssl.create_default_context(cafile=admin.network.shared / "ca.pem")
        self.first_level = admin.json("regent cluster status")["featureLevel"]
        self.sessions = {}
        self.start_session(admin, "--exclusive")
        self.lease = self.hold_lease()
        self.is_running = threading.Event()
        self.is_running.set()
        self.is_closed = False
        self.writers = [Writer(self, machine, self.start_session(machine)) for machine in machines]
        self.pool = ThreadPoolExecutor(len(machines))
        self.results = [self.pool.submit(writer.run) for writer in self.writers]

    def close(self):
        self.is_closed = True
        self.is_running.set()
        self.pool.shutdown()

    def start_session(self, machine, flags=""):
        """Starts a session on a machine, which must run until the end. Returns its name."""
        name = f"kept-{len(self.sessions)}"
        others = [other.name for other in self.machines if other is not machine]
        self.admin.run("; ".join(f"regent agent cordon {other}" for other in others))
        self.admin.run(f"regent session create sleep --name {name} --wait {flags}")
        self.admin.run("; ".join(f"regent agent uncordon {other}" for other in others))
        self.sessions[name] = self.identity(name)
        return name

    def identity(self, name):
        session = self.admin.json(f"regent session get {name}")
        return session["state"], session["generation"], session["metadata"]["pid"]

    def hold_lease(self):
        urls = ",".join(machine.url for machine in self.machines)
        variables = f"-E REGENT_URL={urls} -E REGENT_TOKEN={self.token} -E REGENT_CA_FILE=/opt/ca.pem"
        self.admin.network.laptop.run(f"systemd-run --unit job {variables} regent lease hold job -- sleep infinity")
        return eventually(self.admin.json, "regent lease get job")["token"]

    def assert_nothing_was_interrupted(self):
        for name, identity in self.sessions.items():
            assert self.identity(name) == identity, f"{name} was {identity}, and is {self.identity(name)}"
        assert self.admin.json("regent lease get job")["token"] == self.lease
        self.admin.network.laptop.run("systemctl is-active job")

    def check(self):
        goals = [writer.count + WRITES for writer in self.writers]

        def have_written():
            for result in self.results:
                if result.done():
                    raise RuntimeError("a writer has ended") from result.exception()
            assert all(writer.count >= goal for writer, goal in zip(self.writers, goals, strict=True))

        eventually(have_written)
        eventually(self.assert_agents_are_online)
        self.is_running.clear()
        eventually(self.assert_tables_are_equal)
        self.is_running.set()
        for version in "old", "new":
            self.admin.run(f"for noun in agent session template user; do /opt/{version} $noun list; done")
        for machine in self.machines:
            codes = {problem["code"] for problem in machine.json("regent cluster status")["problems"]}
            assert not codes & {"node_diverged", "states_differ", "node_panicked"}, codes

    def assert_agents_are_online(self):
        for machine in self.machines:
            agent = self.read(self.admin, f"agents/{machine.name}")[0]
            assert agent["status"] == "online", agent

    def assert_tables_are_equal(self):
        """Compares what each node has in its own memory, at one revision."""
        for table in TABLES:
            answers = [self.read(machine, f"{table}?consistency=stale&limit=1000") for machine in self.machines]
            first = answers[0]
            assert all(extends(answer, first) or extends(first, answer) for answer in answers), answers

    def wait_for_comparison_of_tables(self):
        """Waits until the nodes have passed an index at which they compare all their records themselves."""

        def has_passed():
            members = self.admin.json("regent cluster status")["members"]
            assert all(member["appliedIndex"] > 2_200 for member in members), members

        eventually(has_passed)

    def read(self, machine, path):
        """Returns the body of a response, and its revision."""
        with closing(self.connect(machine)) as connection:
            body, headers = self.request(connection, "GET", path)
        return body, headers["X-Regent-Index"]

    def connect(self, machine):
        return http.client.HTTPSConnection(machine.address, 8000, timeout=15, context=self.tls)

    def request(self, connection, method, path, body=None, **headers):
        """Returns the body and the headers of a successful response. Any failure is an AssertionError."""
        headers |= {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            connection.request(method, f"/api/v1/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise AssertionError(error) from error
        assert response.status == 200, answer
        return json.loads(answer), response.headers


class Writer:
    """Counts in a tag of a session, through one node. No read may return less than the last acknowledged write."""

    def __init__(self, load, machine, session):
        self.load = load
        self.machine = machine
        self.path = f"sessions/{session}"
        self.count = 0

    def run(self):
        while not self.load.is_closed:
            try:
                with closing(self.load.connect(self.machine)) as connection:
                    self.count_on(connection)
            except AssertionError:
                time.sleep(0.5)

    def count_on(self, connection):
        while self.load.is_running.wait() and not self.load.is_closed:
            session, headers = self.load.request(connection, "GET", self.path)
            found = max(map(int, session["tags"]), default=0)
            if found < self.count:
                raise RuntimeError(f"{self.path} has {found} after {self.count} was acknowledged")
            change = {"tags": [str(found + 1)]}
            self.load.request(connection, "PATCH", self.path, change, **{"If-Match": headers["ETag"]})
            self.count = found + 1
            time.sleep(WRITE_INTERVAL)


def extends(newer, older):
    """Returns whether two answers are equal, apart from fields that the newer version adds."""
    if isinstance(newer, dict) and isinstance(older, dict):
        return all(key in newer and extends(newer[key], older[key]) for key in older)
    if isinstance(newer, list | tuple) and isinstance(older, list | tuple):
        return len(newer) == len(older) and all(map(extends, newer, older))
    return newer == older
