#!/usr/bin/env python3
"""Compares the time to start a sandbox in two builds, with an agent that has root and one that does not.

    benches/sandbox_start.py OLD NEW

Needs root, the sandbox, and binaries that every user can run. The starts alternate, so that both builds meet the same load.
"""

import contextlib
import http.client
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse

WARM_UP, ROUNDS = 5, 60
# The default of a template. With a smaller share of a core, its limit would delay the start.
RESOURCES = {"cpu": "500m", "memory": "256Mi"}


def wait_for(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


def start_cluster(stack, regent, uid):
    """Starts a node, and an agent as this Unix user. Returns a function that calls the API."""

    def spawn(*command, **options):
        process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL, cwd="/", **options))
        stack.callback(process.terminate)
        return process

    folder = stack.enter_context(tempfile.TemporaryDirectory())
    os.chmod(folder, 0o1777)
    dev = spawn(regent, "dev", "--nodes", "1", "--data", f"{folder}/dev", "--http-port", "0", stdout=subprocess.PIPE)
    next(line for line in dev.stdout if line.startswith(b"ready"))
    with open(f"{folder}/dev/dev.json") as file:
        cluster = json.load(file)
    url = cluster["nodes"][0]["http"]
    connection = http.client.HTTPConnection(urllib.parse.urlparse(url).netloc)
    headers = {"authorization": f"Bearer {cluster['admin_token']}", "content-type": "application/json"}

    def api(method, path, body=None):
        connection.request(method, f"/api/v1{path}", body and json.dumps(body), headers)
        response = connection.getresponse()
        text = response.read()
        assert response.status < 300, text
        return json.loads(text)

    api("POST", "/agents/dev/cordon")
    api("POST", "/agents/register", {"agentId": "a", "platform": "process"})
    env = {"PATH": "/usr/sbin:/usr/bin", "REGENT_TOKEN": api("POST", "/agents/a/token")["token"]}
    flags = ["--agent-id", "a", "--servers", url, "--data", f"{folder}/agent"]
    spawn(regent, "agent", "run", *flags, env=env, user=uid, group=uid, extra_groups=[])
    wait_for(lambda: api("GET", "/agents/a")["status"] == "online")
    return api


def measure(api):
    """Returns the milliseconds from the request until the session runs."""
    began = time.perf_counter()
    session = api("POST", "/sessions?wait=30s", {"template": "sleep", "resources": RESOURCES})
    elapsed = time.perf_counter() - began
    assert session["state"] == "running", session
    path = f"/sessions/{session['name']}"
    api("DELETE", path)
    wait_for(lambda: api("GET", path)["state"] == "terminated")
    # The kernel removes the network namespace in the background.
    time.sleep(0.1)
    return elapsed * 1000


def main(old, new):
    for name, uid in [("with root", 0), ("without root", 4242)]:
        with contextlib.ExitStack() as stack:
            clusters = [start_cluster(stack, os.path.abspath(regent), uid) for regent in (old, new)]
            rounds = [[measure(api) for api in clusters] for _ in range(WARM_UP + ROUNDS)]
        before, after = map(statistics.median, zip(*rounds[WARM_UP:], strict=False))
        print(f"{name}: {before:.1f} ms, then {after:.1f} ms; ratio {after / before:.2f}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
