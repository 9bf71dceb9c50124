"""Three nodes with TLS, an agent, a session, and both proxies, with their files in the current folder.

Each node has its own network namespace, and the address that the files of deploy/proxy name.
"""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
REGENT = os.environ["REGENT_TEST_BINARY"]
NODES = {node: f"10.0.0.{node}" for node in (1, 2, 3)}
URLS = ",".join(f"https://{address}:8000" for address in NODES.values())
PROXIES = {"nginx": 8443, "caddy": 443}
# Upper limit of each wait, for a busy machine.
WAIT_TIMEOUT = 90


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def regent(arguments, stdin=""):
    return subprocess.check_output([REGENT, *arguments.split()], input=stdin, text=True)


def spawn(name, *command):
    with open(f"{name}.log", "w") as log:
        return subprocess.Popen(command, stdout=log, stderr=log, env={"PATH": os.environ["PATH"], "HOME": os.getcwd()})


def until(what, condition):
    deadline, error = time.monotonic() + WAIT_TIMEOUT, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, subprocess.CalledProcessError) as failure:
            error = failure
        time.sleep(0.2)
    raise AssertionError(f"timed out waiting for {what}") from error


def create_network():
    assert os.getpid() == 1, "this test needs its own namespaces; run: tests/suites/run.sh proxies"
    shell("""mount -t tmpfs tmpfs /run
        echo 127.0.0.1 localhost regent.example.org web.apps.example.org > hosts
        mount --bind hosts /etc/hosts
        ip link set lo up
        ip link add switch up type bridge
        ip address add 10.0.0.10/24 dev switch""")
    for node, address in NODES.items():
        shell(f"""ip netns add node-{node}
            ip link add port-{node} type veth peer name eth0 netns node-{node}
            ip link set port-{node} master switch up
            ip -n node-{node} address add {address}/24 dev eth0
            ip -n node-{node} link set eth0 up
            ip -n node-{node} link set lo up""")


def start_nodes():
    """Returns the process of each node."""
    regent("ca --out ca")
    shell("umask 077; echo regent_$(openssl rand -hex 16) > admin.token")
    token = Path("admin.token").read_text().strip()
    os.environ.update(REGENT_URL=URLS, REGENT_TOKEN=token, REGENT_CA_FILE="ca/ca.pem", NO_PROXY="*", no_proxy="*")
    members = ",".join(f"{node}={address}:7000" for node, address in NODES.items())
    processes = {}
    for node, address in NODES.items():
        name = f"node-{node}"
        flags = f"""--node-id {node} --http {address}:8000 --peer {address}:7000 --members {members} --data data-{node}
            --tls-ca ca/ca.pem --tls-ca-key ca/ca.key --bootstrap-token-file admin.token
            --session-domain https://apps.example.org --trusted-proxies 10.0.0.10"""
        processes[node] = spawn(name, "nsenter", f"--net=/run/netns/{name}", REGENT, "server", *flags.split())
    return processes


def start_session():
    regent("agent register worker")
    Path("agent.token").touch(0o600)
    Path("agent.token").write_text(regent("agent token worker"))
    flags = f"--agent-id worker --isolation none --servers {URLS} --token-file agent.token --ca-file ca/ca.pem"
    spawn("agent", REGENT, "agent", "run", *flags.split(), "--data", os.path.abspath("agent"))
    spec = {
        "command": ["/usr/bin/python3", "-c", (HERE / "program.py").read_text()],
        "ports": [{"name": "http", "containerPort": 8080}],
    }
    regent("template apply -f -", json.dumps({"metadata": {"name": "web"}, "spec": spec}))
    until("the agent", lambda: "online" in regent("agent list"))
    regent("session create web --name web --wait")


def start_proxies():
    shell("""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout regent.key -out regent.pem \
        -subj /CN=proxy -addext basicConstraints=CA:false \
        -addext 'subjectAltName=DNS:regent.example.org,DNS:*.apps.example.org' 2> openssl.log""")
    shutil.copy("ca/ca.pem", "regent-ca.pem")
    shipped, folder = HERE.parents[2] / "deploy/proxy", os.getcwd()

    site = (shipped / "nginx.conf").read_text().replace("/etc/nginx", folder)
    site = site.replace("listen 443", f"listen {PROXIES['nginx']}")
    Path("nginx.conf").write_text(f"daemon off; worker_processes 2; events {{}} http {{ access_log off; {site} }}")
    spawn("nginx", "nginx", "-e", "stderr", "-g", "error_log stderr;", "-c", f"{folder}/nginx.conf")

    Path("Caddyfile").write_text((shipped / "Caddyfile").read_text().replace("/etc/caddy", folder))
    spawn("caddy", "caddy", "run")
