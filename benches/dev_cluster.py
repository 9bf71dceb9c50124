"""A cluster of `regent dev` with agents of its own, for the benchmarks of sessions."""

import contextlib
import http.client
import json
import subprocess
import time

POLL_INTERVAL = 0.002  # Seconds, as all times below.
TIMEOUT = 180


def until(probe, interval=POLL_INTERVAL):
    """Returns the first true result of `probe`."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := probe()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(interval)
    return result


class DevCluster:
    """A running `regent dev`. All agents and sessions end with it."""

    def __init__(self, folder):
        self.folder = folder
        self.file = json.loads((folder / "dev.json").read_text())

    @classmethod
    @contextlib.contextmanager
    def start(cls, regent, folder, *arguments):
        isolation = [] if {"--isolation", "--runtime"} & set(arguments) else ["--isolation", "none"]
        command = [regent, "dev", "--http-port", "0", "--data", folder, *isolation, *arguments]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as dev:
            try:
                assert dev.stdout.readline().startswith(b"ready "), "regent dev did not start"
                yield cls(folder)
            finally:
                dev.terminate()

    def request(self, method, path, body=None, token=None, **headers):
        connection = http.client.HTTPConnection(self.file["nodes"][0]["http"].removeprefix("http://"), timeout=TIMEOUT)
        headers |= {"Authorization": f"Bearer {token or self.file['admin_token']}", "Content-Type": "application/json"}
        connection.request(method, path, body and json.dumps(body), headers)
        return connection.getresponse()

    def api(self, method, path, body=None):
        response = self.request(method, f"/api/v1/{path}", body)
        text = response.read()
        assert response.status < 300, text
        return json.loads(text or b"null")

    def start_agent(self, name, group, host_timeout, isolation="sandbox"):
        """Starts an agent that accepts the sessions of a group, and returns its process."""
        command = self.file["agents"][0]["command"].copy()
        at = command.index("--token-file")
        command[at : at + 2] = ["--join-token-file", self.folder / "admin.token"]
        changes = {"--agent-id": name, "--data": self.folder / name, "--isolation": isolation}
        for flag, value in (changes | {"--host-timeout": f"{host_timeout}s"}).items():
            command[command.index(flag) + 1] = value
        with open(self.folder / f"{name}.log", "w") as log:
            agent = subprocess.Popen([*command, "--label", f"group={group}", "--cpu", "64"], stderr=log)
        until(lambda: self.is_online(name), 0.05)
        return agent

    def is_online(self, agent):
        return b'"status":"online"' in self.request("GET", f"/api/v1/agents/{agent}").read()

    def create(self, name, group, template, **settings):
        self.api(
            "POST",
            "sessions",
            {"name": name, "template": template, "placement": {"labels": {"group": group}}} | settings,
        )

    def running_on(self, agent):
        return self.api("GET", f"sessions?agent={agent}&state=running&limit=1")["total"]
