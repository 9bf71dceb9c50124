"""The four ways to use a cluster. Each does the jobs of `surface.py` as its documents describe.

A job is a method, and an interface without it does not offer the job. Jobs that read return a result or a count to check.
"""

import functools
import http.client
import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

from regent_client import Client

CHUNK_BYTES = 256 << 10
PAGE_SIZE = 1000
WAIT = "wait=60s"


class Rest:
    """One open connection, and GNU tar."""

    def __init__(self, url: str, token: str) -> None:
        self.connection = http.client.HTTPConnection(url.removeprefix("http://"), blocksize=CHUNK_BYTES)
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}

    def send(self, method: str, target: str, body: Any = None) -> http.client.HTTPResponse:
        self.connection.request(method, f"/api/v1/{target}", body, self.headers)
        response = self.connection.getresponse()
        assert response.status < 300, response.read()
        return response

    def call(self, method: str, target: str, body: object = None) -> Any:
        return json.loads(self.send(method, target, body and json.dumps(body).encode()).read() or b"null")

    def rows(self, target: str, key: str) -> list[Any]:
        rows, cursor = [], ""
        while True:
            page = self.call("GET", f"{target}limit={PAGE_SIZE}{cursor}")
            rows += page[key]
            if not page.get("nextCursor"):
                return rows
            cursor = f"&cursor={page['nextCursor']}"

    def command(self, agent: str, action: str, payload: object) -> object:
        return self.call("POST", f"agents/{agent}/commands?{WAIT}", {"action": action, "payload": payload})["result"]

    def rollout(self, fleet: str) -> int:
        name = self.call("POST", f"rollouts?{WAIT}", {"action": "greet", "labels": {"fleet": fleet}})["name"]
        return len(self.rows(f"rollouts/{name}/agents?", "agents"))

    def apply(self, folder: str) -> None:
        for file in Path(folder).iterdir():
            self.send("PUT", f"templates/{file.stem}", file.read_bytes()).read()

    def lease(self, name: str) -> None:
        grant = self.call("POST", f"leases/{name}/acquire", {"holder": "bench", "ttlMs": 5000})
        self.call("POST", f"leases/{name}/release", {"token": grant["token"]})

    def start(self, name: str) -> None:
        self.call("POST", f"sessions?{WAIT}", {"template": "idle", "name": name})

    def delete(self, name: str) -> None:
        self.call("DELETE", f"sessions/{name}?erase=true")
        self.call("GET", f"sessions/{name}?{WAIT}")

    def logs(self, session: str) -> int:
        return len(self.send("GET", f"sessions/{session}/logs").read())

    def upload(self, session: str, local: str, path: str) -> None:
        with subprocess.Popen(["tar", "-c", "."], cwd=local, stdout=subprocess.PIPE) as tar:
            self.send("PUT", f"sessions/{session}/files?path={path}", tar.stdout).read()

    def download(self, session: str, path: str, local: str) -> None:
        os.mkdir(local)
        with subprocess.Popen(["tar", "-x", "--strip-components=1"], cwd=local, stdin=subprocess.PIPE) as tar:
            assert tar.stdin
            shutil.copyfileobj(self.send("GET", f"sessions/{session}/files?path={path}"), tar.stdin, CHUNK_BYTES)

    def snapshot(self, home: str, name: str) -> None:
        self.call("POST", f"homes/{home}/save", {"snapshot": name})
        self.call("GET", f"homes/{home}?{WAIT}")

    def backup(self, file: str) -> None:
        with open(file, "wb") as output:
            shutil.copyfileobj(self.send("GET", "cluster/backup"), output, CHUNK_BYTES)
            output.flush()
            os.fsync(output)

    def list_commands(self, agent: str) -> int:
        return len(self.rows(f"commands?agent={agent}&", "commands"))


class CommandLine:
    def __init__(self, regent: str, variables: dict[str, str]) -> None:
        self.regent = regent
        self.variables = variables
        # Number of commands so far.
        self.starts = 0

    def run(self, *arguments: str, stdin: bytes = b"") -> bytes:
        self.starts += 1
        done = subprocess.run([self.regent, *arguments], env=self.variables, input=stdin, capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def command(self, agent: str, action: str, payload: object) -> object:
        text = json.dumps(payload).encode()
        return json.loads(self.run("command", "send", agent, action, "--payload", "@-", "--wait", stdin=text))

    def rollout(self, fleet: str) -> int:
        return self.run("command", "send", f"--label=fleet={fleet}", "greet", "--wait").count(b" completed ")

    def apply(self, folder: str) -> None:
        self.run("apply", "-f", folder)

    def lease(self, name: str) -> None:
        grant = json.loads(self.run("lease", "acquire", name, "--holder", "bench", "--output", "json"))
        self.run("lease", "release", name, "--token", str(grant["token"]))

    def hold(self, name: str) -> None:
        self.run("lease", "hold", name, "--", "true")

    def start(self, name: str) -> None:
        self.run("session", "create", "idle", "--name", name, "--wait")

    def delete(self, name: str) -> None:
        self.run("session", "delete", name, "--erase", "--wait")

    def execute(self, session: str) -> int:
        return len(self.run("session", "exec", session, "--", "echo", "hello"))

    def logs(self, session: str) -> int:
        return len(self.run("session", "logs", session))

    def upload(self, session: str, local: str, path: str) -> None:
        self.run("session", "cp", f"{local}/.", f"{session}:{path}")

    def download(self, session: str, path: str, local: str) -> None:
        self.run("session", "cp", f"{session}:{path}", local)

    def snapshot(self, home: str, name: str) -> None:
        self.run("home", "snapshot", home, name)

    def backup(self, file: str) -> None:
        self.run("cluster", "backup", file)

    def list_commands(self, agent: str) -> int:
        return self.run("command", "list", "--agent", agent).count(b"\n") - 1


class Python:
    """The blocking client."""

    def __init__(self, client: Client) -> None:
        self.client = client
        # A program keeps the object of its session.
        self.session = functools.cache(client.sessions.get)

    def command(self, agent: str, action: str, payload: object) -> object:
        return self.client.commands.send(agent, action, payload)

    def rollout(self, fleet: str) -> int:
        rollout = self.client.rollouts.start("greet", labels={"fleet": fleet}, wait=True)
        return len(self.client.rollouts.agents(rollout["name"]))

    def apply(self, folder: str) -> None:
        for file in Path(folder).iterdir():
            self.client.request("PUT", f"templates/{file.stem}", json.loads(file.read_bytes()))

    def lease(self, name: str) -> None:
        with self.client.lead(name):
            pass

    def start(self, name: str) -> None:
        self.client.sessions.create("idle", name=name)

    def delete(self, name: str) -> None:
        session = self.client.sessions.get(name)
        session.delete(erase=True)
        session.wait("terminated")

    def execute(self, session: str) -> int:
        return len(self.session(session).exec(["echo", "hello"]).stdout)

    def logs(self, session: str) -> int:
        return len(self.session(session).logs())

    def upload(self, session: str, local: str, path: str) -> None:
        self.session(session).upload(local, path)

    def download(self, session: str, path: str, local: str) -> None:
        self.session(session).download(path, local)

    def snapshot(self, home: str, name: str) -> None:
        self.client.homes.snapshot(home, name)

    def list_commands(self, agent: str) -> int:
        return len(self.client.commands.list(agent=agent))


class Rust:
    """Passes each job to the running program of `rust-client`."""

    hold = None

    def __init__(self, program: subprocess.Popen[str]) -> None:
        self.program = program

    def __getattr__(self, job: str) -> Any:
        def run(*arguments: object) -> object:
            assert self.program.stdin and self.program.stdout
            print(json.dumps({job: arguments}), file=self.program.stdin, flush=True)
            return json.loads(self.program.stdout.readline())

        return run
