"""Sends requests through the files of deploy/proxy while nodes fail. The client never retries."""

import contextlib
import http.client
import itertools
import json
import os
import shutil
import signal
import ssl
import subprocess
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import deployment
from deployment import NODES, PROXIES, REGENT, shell, until

# Time after a fault from which every new request must succeed.
RECOVERY_DEADLINE = 15
# Longer than nginx skips a failed node, so that it tries that node again.
CHECK_DURATION = 6
# Generous, because a request to a frozen node would never end.
REQUEST_TIMEOUT = 30
API, SESSION = "regent.example.org", "web.apps.example.org"
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
}

background = ThreadPoolExecutor(200)
processes = {}


def main():
    folder = tempfile.mkdtemp(prefix="regent-proxies-")
    print(f"logs remain in {folder} after a failure")
    os.chmod(folder, 0o711)  # sessions run as other users
    os.chdir(folder)
    deployment.create_network()
    processes.update(deployment.start_nodes())
    wait_for_nodes()
    deployment.start_session()
    deployment.start_proxies()
    for port in PROXIES.values():
        until("the page of the session", lambda: send(SESSION, port, "GET", "/").status == 200)

    list(background.map(slow_and_failing_programs_do_no_harm, PROXIES.values()))
    for fault, role in itertools.product((cut_off, frozen, powerless), ("follower", "leader")):
        requests_avoid_a_failed_node(fault, role)
    requests_in_flight_are_not_repeated()
    status_works_without_a_quorum()
    shutil.rmtree(folder, ignore_errors=True)


def slow_and_failing_programs_do_no_harm(port):
    events = send(API, port, "GET", "/api/v1/events", headers={"Accept": "text/event-stream"})
    websocket = send(API, port, "GET", "/api/v1/sessions/web/exec?command=sleep&command=5", headers=UPGRADE)
    for status in (500, 502, 503, 504):
        path = f"/status/{status}/{port}"
        for _ in NODES:
            response = send(SESSION, port, "GET", path)
            assert (response.status, response.read()) == (status, path.encode())
        assert counts()[path] == len(NODES), f"{path} was repeated"

    # The path and a large body arrive unchanged.
    path, body = "/slow/a%2Fb//c?d=%20", b"x" * (2 << 20)
    assert send(SESSION, port, "POST", path, body).read() == path.encode() + body

    # Both streams were idle during the slow request.
    received = b""
    while b"exitCode" not in received:
        chunk = websocket.fp.read1()
        assert chunk, f"the WebSocket ended after {received}"
        received += chunk
    deployment.regent(f"agent register event-{port}")
    assert any(f"event-{port}".encode() in line for line in events), "the event stream ended"


def requests_avoid_a_failed_node(fault, role):
    leader = until("a leader", lambda: json.load(send(NODES[1], 8000, "GET", "/health"))["leader"])
    node = leader if role == "leader" else leader % len(NODES) + 1
    print(f"{fault.__name__}: {role}, node {node}")
    # This also warms up the connections that the proxies keep.
    until("requests that succeed", lambda: not failures_of(start_requests(1)))
    with fault(node):
        # With a failed follower, the proxies are idle until the check. With a failed leader, they see the election.
        if role == "leader":
            start_requests(RECOVERY_DEADLINE, interval=1)
        else:
            time.sleep(RECOVERY_DEADLINE)
        requests = start_requests(CHECK_DURATION)
        failures = failures_of(requests)
        assert not failures, f"{len(failures)} of {len(requests)} requests failed:\n" + "\n".join(sorted(set(failures)))
    wait_for_nodes()


def requests_in_flight_are_not_repeated():
    print("killed with requests in flight: node 1")
    time.sleep(CHECK_DURATION)  # until the proxies use all nodes again
    held = {}
    # A node itself repeats other idempotent requests for the page of a session, if its connection to the agent breaks.
    kinds = (("GET", UPGRADE), ("POST", {}))
    for proxy, (method, headers), number in itertools.product(PROXIES, kinds, range(2 * len(NODES))):
        path = f"/held/{proxy}/{method}/{number}"
        held[path] = background.submit(send, SESSION, PROXIES[proxy], method, path, headers=headers)
        until(path, lambda: path in counts())
    processes[1].kill()
    until("the release", lambda: send_to_program("/release").status == 200)
    broken = [path for path, request in held.items() if request.result().status != 200]
    repeated = [path for path, count in until("the counts", counts).items() if path in held and count > 1]
    assert not repeated, f"repeated: {repeated}"
    for proxy in PROXIES:
        assert any(proxy in path for path in broken), f"{proxy} reported no broken request"


def status_works_without_a_quorum():
    print("no quorum: node 1 is dead, node 2 is frozen")
    with frozen(2):
        time.sleep(CHECK_DURATION)  # until the health checks have failed
        for proxy, port in PROXIES.items():
            env = {**os.environ, "REGENT_URL": f"https://{API}:{port}", "REGENT_CA_FILE": "regent.pem"}

            def status():
                return subprocess.run([REGENT, "cluster", "status"], env=env, stdout=subprocess.PIPE, text=True).stdout

            until(f"the members through {proxy}", lambda: NODES[3] in status())

    print("all nodes are dead")
    for process in processes.values():
        process.kill()
        process.wait()
    for proxy, port in PROXIES.items():
        assert send(API, port, "GET", "/api/v1/sessions").status in (502, 503), proxy


def cut_off(node):
    return dropping(node, "-p tcp -m multiport --ports 7000")


def powerless(node):
    return dropping(node, "")


@contextlib.contextmanager
def dropping(node, packets):
    iptables = f"nsenter --net=/run/netns/node-{node} iptables"
    shell(f"{iptables} -A INPUT {packets} -j DROP; {iptables} -A OUTPUT {packets} -j DROP")
    yield
    shell(f"{iptables} -F")


@contextlib.contextmanager
def frozen(node):
    processes[node].send_signal(signal.SIGSTOP)
    yield
    processes[node].send_signal(signal.SIGCONT)


def wait_for_nodes():
    for address in NODES.values():
        until(f"the node at {address}", lambda: send(address, 8000, "GET", "/readyz").status == 200)


def start_requests(duration, interval=0.5):
    """Starts each kind of request through each proxy at an interval, without waiting for the responses."""
    requests = []
    for _ in range(round(duration / interval)):
        for proxy in PROXIES:
            lease = json.dumps({"holder": "test", "ttlMs": 5000})
            for request in (
                (API, "GET", "/api/v1/sessions", None, {}),
                (API, "POST", f"/api/v1/leases/{uuid.uuid4()}/acquire", lease, {"Content-Type": "application/json"}),
                (API, "GET", "/api/v1/sessions/web/ports/8080", None, UPGRADE),
                (SESSION, "GET", "/", None, {}),
            ):
                requests.append(background.submit(try_request, proxy, *request))
        time.sleep(interval)
    return requests


def try_request(proxy, host, method, path, body, headers):
    """Returns the description of a failure, or None."""
    try:
        with send(host, PROXIES[proxy], method, path, body, headers) as response:
            failure = f"{response.status} {response.read()[:200]}"
            if response.status == (101 if headers == UPGRADE else 200):
                return None
    except (OSError, http.client.HTTPException) as error:
        failure = repr(error)
    return f"{proxy}: {method} {host}{path}: {failure}"


def failures_of(requests):
    return [failure for request in requests if (failure := request.result())]


def counts():
    response = send_to_program("/counts")
    return json.load(response) if response.status == 200 else {}


def send_to_program(path):
    """Bypasses the proxies, so that their choice of the next node stays the same."""
    return send(NODES[3], 8000, "GET", path, headers={"Host": SESSION})


def send(host, port, method, path, body=None, headers=None):
    tls = ssl.create_default_context(cafile="ca/ca.pem" if host in NODES.values() else "regent.pem")
    connection = http.client.HTTPSConnection(host, port, timeout=REQUEST_TIMEOUT, context=tls)
    connection.request(method, path, body, {"Authorization": f"Bearer {os.environ['REGENT_TOKEN']}", **(headers or {})})
    return connection.getresponse()


if __name__ == "__main__":
    try:
        main()
    finally:
        for process in processes.values():
            process.kill()
