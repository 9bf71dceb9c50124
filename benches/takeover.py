#!/usr/bin/env python3
"""Prints for how long `exec` fails while the Helm chart's agent changes its leader, with 500 sessions and a slow API server.

    sudo benches/takeover.py target/release/regent

The program needs the feature `kubernetes`. Run `tests/support/install.sh helm` once before, which installs the tools.

Five sessions run, and the others are hibernated. Their pods were never scheduled, but only reported as running, which saves
minutes. A proxy delays everything that the agent sends to the API server, so a new TLS connection is delayed twice.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from dev_cluster import until

ROOT = Path(__file__).resolve().parent.parent
SESSIONS = 500
RUNNING = 5
DELAY = 0.1  # Seconds.
BATCH = 15
PROXY_PORT = 6444
NAMESPACE = "team-demo-regent-sessions"
AGENT = "deployment/demo-regent-agent"
PODS = f"http://127.0.0.1:8001/api/v1/namespaces/{NAMESPACE}/pods"


def run(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def kubernetes(url, patch=None):
    body = patch and json.dumps(patch).encode()
    request = Request(url, body, {"Content-Type": "application/merge-patch+json"}, method="PATCH" if patch else "GET")
    return json.load(urlopen(request))


def names_in(state):
    return set(run("regent", "session", "list", "--state", state, "-o", "name").split())


def apply_template(name, pod):
    spec = {
        "baseImage": "busybox:1.37",
        "command": ["sleep", "86400"],
        "security": {"runAsUser": 1000},
        "defaultResources": {"cpu": "100m", "memory": "16Mi"},
        "podTemplate": {"spec": pod},
    }
    run("regent", "template", "apply", "-f", "-", input=json.dumps({"metadata": {"name": name}, "spec": spec}))


def pretend_to_run(names):
    status = {"phase": "Running", "containerStatuses": [{"name": "session", "ready": True, "state": {"running": {}}}]}
    for pod in kubernetes(f"{PODS}?fieldSelector=status.phase=Pending")["items"]:
        kubernetes(f"{PODS}/{pod['metadata']['name']}/status", {"status": status})
    return names_in("running") >= set(names)


def create_sessions():
    apply_template("real", {})
    apply_template("unscheduled", {"schedulerName": "none"})
    # The installation has created the session `first`.
    for _ in range(RUNNING - 1):
        run("regent", "session", "create", "real", "--queue", "--wait")
    for start in range(RUNNING, SESSIONS, BATCH):
        names = [f"idle-{number}" for number in range(start, min(start + BATCH, SESSIONS))]
        for name in names:
            run("regent", "session", "create", "unscheduled", "--queue", "--name", name)
        until(lambda: pretend_to_run(names), 0.3)
        for name in names:
            run("regent", "session", "hibernate", name)
    until(lambda: len(names_in("hibernated")) == SESSIONS - RUNNING, 1)


async def serve_proxy(server, is_slow):
    async def copy(reader, writer, is_request):
        try:
            while data := await reader.read(1 << 16):
                if is_request and is_slow.is_set():
                    await asyncio.sleep(DELAY)
                writer.write(data)
                await writer.drain()
        finally:
            writer.close()

    async def connect(from_agent, to_agent):
        from_server, to_server = await asyncio.open_connection(server.hostname, server.port)
        await asyncio.gather(
            copy(from_agent, to_server, True), copy(from_server, to_agent, False), return_exceptions=True
        )

    await (await asyncio.start_server(connect, server.hostname, PROXY_PORT)).serve_forever()


def leader():
    replicas = json.loads(run("regent", "agent", "get", "k8s", "-o", "json"))["replicas"]
    return next((replica["name"] for replica in replicas if replica["leader"]), None)


def container_of(pod):
    return run("kubectl", "get", "pod", pod, "-o", "jsonpath={.status.containerStatuses[0].containerID}").split("//")[1]


def kill_leader():
    run("ctr", "--namespace", "k8s.io", "tasks", "kill", "--signal", "KILL", container_of(until(leader, 0.5)))


def restart_replicas():
    run("kubectl", "rollout", "restart", AGENT)
    run("kubectl", "rollout", "status", AGENT)


def longest_gap(fault):
    """Returns the longest time between two successful runs of `exec`, which follow each other without a pause."""
    successes = []
    done = threading.Event()

    def repeat():
        while not done.is_set():
            if (
                subprocess.run(
                    ["regent", "session", "exec", "first", "--", "true"], stderr=subprocess.DEVNULL
                ).returncode
                == 0
            ):
                successes.append(time.monotonic())

    client = threading.Thread(target=repeat, daemon=True)
    client.start()
    until(lambda: successes, 0.1)
    fault()
    enough = len(successes) + 10
    until(lambda: len(successes) >= enough, 0.1)
    done.set()
    client.join()
    return max(later - earlier for earlier, later in pairwise(successes))


def measure():
    run("mount", "--bind", "demo-regent.hosts", "/etc/hosts")
    subprocess.Popen(["setpriv", "--pdeathsig", "KILL", "kubectl", "proxy"], stdout=subprocess.DEVNULL)
    server = urlsplit(run("kubectl", "config", "view", "-o", "jsonpath={..server}"))
    is_slow = threading.Event()
    threading.Thread(target=asyncio.run, args=[serve_proxy(server, is_slow)], daemon=True).start()
    variables = {"KUBERNETES_SERVICE_HOST": server.hostname, "KUBERNETES_SERVICE_PORT": str(PROXY_PORT)}
    agent = {
        "replicas": 3,
        "extraArgs": [
            "--kubernetes-allow=field=spec.*",
            "--kubernetes-home-size=1Gi",
            "--cpu=64",
            "--memory=256Gi",
            f"--max-sessions={SESSIONS}",
        ],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
    }
    run(
        "helm",
        "upgrade",
        "demo",
        ROOT / "deploy/helm/regent",
        "--reuse-values",
        "--wait",
        "--set-json",
        f"agent={json.dumps(agent)}",
    )
    try:
        create_sessions()
    finally:
        listed = run("regent", "session", "list", "--all").splitlines()
        print(*(line for line in listed if "hibernated" not in line), sep="\n", flush=True)

    def containers():
        return [pod["status"]["containerStatuses"][0]["containerID"] for pod in kubernetes(PODS)["items"]]

    before = containers()
    is_slow.set()
    for name, fault in [
        ("no fault", lambda: None),
        ("rollout restart", restart_replicas),
        ("killed leader", kill_leader),
    ]:
        print(f"{name}: longest gap {longest_gap(fault):.1f} s", flush=True)
    assert containers() == before, "a session has restarted"
    print(run("ctr", "--namespace", "k8s.io", "tasks", "metrics", container_of(leader())))


def main():
    """Calls itself twice: as a case of the suite `helm`, and then in the network of its cluster."""
    script = Path(__file__).resolve()
    if sys.argv[1:] == ["--inside"]:
        measure()
    elif kubeconfig := os.environ.get("REGENT_TEST_KUBECONFIG"):
        init = Path(kubeconfig).with_name("init").read_text().split()[0]
        os.execvp("nsenter", ["nsenter", "--target", init, "--net", "unshare", "--mount", script, "--inside"])
    elif len(sys.argv) != 2:
        sys.exit(__doc__)
    else:
        os.environ["REGENT_TEST_BINARY"] = str(Path(sys.argv[1]).resolve())
        os.environ["PATH"] += f":{ROOT}/target/tools/helm/conda/bin"
        with tempfile.TemporaryDirectory() as folder:
            run(ROOT / "tests/suites/helm/images.sh", folder)
            cases = [ROOT / "tests/suites/helm/cases.sh", folder, script]
            sys.exit(subprocess.run([ROOT / "tests/support/kubernetes/cluster.sh", "run", "--", *cases]).returncode)


if __name__ == "__main__":
    main()
