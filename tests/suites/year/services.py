"""Programs that run all year, with their checkers.

They are a job under a lease, an exclusive session, replicas of an agent, and a writer.
"""

import http.client
import json
import random
import re
import socket
import ssl
import time

from rack import require

BEACON = ["/usr/bin/python3", "-IS", "/opt/beacon.py"]
TEMPLATE = {
    "metadata": {"name": "singleton"},
    "spec": {"command": [*BEACON, "singleton"], "exclusive": True, "restart": "always"},
}
JOB_UNIT = """
[Service]
Environment=REGENT_URL={urls} REGENT_TOKEN={token} REGENT_CA_FILE=/opt/ca.pem
ExecStart=/usr/bin/regent lease hold job -- env -u LD_PRELOAD {beacon} job
Restart=always
RestartSec=3
[Install]
WantedBy=multi-user.target
"""
# Gives several snapshots of the state in a year.
WRITE_INTERVAL = 0.015
# X509_V_FLAG_NO_CHECK_TIME. The checkers keep the real date.
NO_CHECK_TIME = 0x200000


class Services:
    def __init__(self, rack):
        self.rack = rack
        rack.admin("regent user create robot --role operator --password-file -", "a password for the robot")
        self.token = rack.admin("regent token create --user robot --permanent")
        self.witness = Witness(rack)
        rack.admin("regent template apply -f -", json.dumps(TEMPLATE))
        rack.admin("regent session create singleton --name singleton --wait")
        for machine in rack.machines:
            self.install(machine)
        self.writer = Writer(rack, self.token)

    def install(self, machine):
        """Starts a candidate for the job. The first machine also gets two more replicas of its agent."""
        urls = ",".join(machine.url for machine in self.rack.machines)
        machine.write(
            "/etc/systemd/system/job.service", JOB_UNIT.format(urls=urls, token=self.token, beacon=" ".join(BEACON))
        )
        machine.run("systemctl enable --now job")
        if machine is self.rack.machines[0]:
            machine.run("systemctl enable --now regent-agent@two regent-agent@three")
        machine.sync()

    def wait_for(self, *names):
        """Waits for a new sign of life from each of `writer`, `job` and `singleton`."""
        since = time.monotonic()

        def has_acted(name):
            last = self.writer.acknowledged_at if name == "writer" else self.witness.seen_at.get(name, 0)
            assert last > since, f"the {name} does not run"

        for name in names:
            self.rack.eventually(has_acted, name)

    def leading_replica(self):
        """Returns the unit of the last replica that took the lead.

        Checks that none took or resumed it after its successor.
        """
        journal = self.rack.machines[0].journal.read_text(errors="replace")
        leader = None
        highest = 0
        for unit, token in re.findall(r"(regent-agent@\w+).*(?:leading|is valid again) token=(\d+)", journal):
            is_same = unit == leader and int(token) == highest
            require(
                is_same or int(token) > highest, f"two leaders: {unit} has token {token} after {leader} with {highest}"
            )
            leader = unit
            highest = int(token)
        require(leader, "no replica has led")
        return leader


class Witness:
    """Receives the signals of beacon.py. No copy may run after a later one has started, and tokens must grow."""

    def __init__(self, rack):
        self.seen_at = {}
        # For each program: the start times of its copies, with their tokens.
        self.copies = {"job": {}, "singleton": {}}
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.bind(str(rack.shared / "witness"))
        (rack.shared / "witness").chmod(0o666)
        rack.spawn(self.listen)

    def listen(self):
        while signal := self.socket.recv(200):
            name, token, started, now = signal.decode().split()
            self.record(name, int(token), float(started), float(now))

    def record(self, name, token, started, now):
        copies = self.copies[name]
        if started not in copies:
            require(self.seen_at.get(name, 0) < started, f"two copies: a {name} has started beside its predecessor")
            require(
                name != "job" or token > max(copies.values(), default=0),
                f"two leaders: the job has the old token {token}",
            )
            copies[started] = token
        require(not started < max(copies) < now, f"two copies: a {name} runs beside its successor")
        self.seen_at[name] = max(now, self.seen_at.get(name, 0))


class Writer:
    """Counts in a tag of a session. No read may return less than the last acknowledged write."""

    def __init__(self, rack, token):
        self.rack = rack
        self.token = token
        self.tls = ssl.create_default_context(cafile=rack.shared / "ca.pem")
        self.tls.verify_flags |= NO_CHECK_TIME
        self.count = 0
        self.writes = 0
        self.acknowledged_at = 0
        self.is_stopped = False
        self.thread = rack.spawn(self.run)

    def run(self):
        while not self.is_stopped:
            connection = self.connect(random.choice(self.rack.machines))
            try:
                self.count_on(connection)
            except (OSError, http.client.HTTPException, AssertionError):
                time.sleep(0.5)
            connection.close()

    def count_on(self, connection):
        body, version = self.request(connection, "GET", "/api/v1/sessions/singleton")
        found = max(map(int, json.loads(body)["tags"]), default=0)
        require(found >= self.count, f"lost write: read {found} after {self.count} was acknowledged")
        for count in range(found + 1, found + 100):
            # The version makes a write fail if an earlier one was lost, and the next read then shows that.
            _, version = self.request(
                connection, "PATCH", "/api/v1/sessions/singleton", {"tags": [str(count)]}, version
            )
            self.count = count
            self.writes += 1
            self.acknowledged_at = time.monotonic()
            time.sleep(WRITE_INTERVAL)

    def connect(self, machine):
        return http.client.HTTPSConnection(machine.address, 8000, timeout=3, context=self.tls)

    def request(self, connection, method, path, body=None, version=None):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        if version:
            headers["If-Match"] = version
        connection.request(method, path, body and json.dumps(body), headers)
        response = connection.getresponse()
        answer = response.read()
        assert response.status == 200, answer
        return answer, response.getheader("ETag")

    def stop(self):
        self.is_stopped = True
        self.thread.join()
