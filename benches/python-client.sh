#!/usr/bin/env bash
# Measures the Python client beside the Docker SDK: a new sandbox until the output of its first command, and `exec` of `true`.
# Requires root, Docker, and the environment of `tests/support/install.sh python`.
#
#   cargo build --release && benches/python-client.sh [ROUNDS]
#
# Regent runs three nodes and an agent with `--isolation sandbox`; REGENT_TEST_BINARY selects another binary. Docker runs an
# engine of its own with a local image. The two take turns, and remove each sandbox before the next one starts.
set -euo pipefail
cd "$(dirname "$0")/.."
export REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-$PWD/target/release/regent} PYTHONPATH=clients/python/tests
exec target/tools/python/venv/bin/python - "${1:-30}" << 'END'
import collections, contextlib, statistics, subprocess, sys, tempfile, time

import docker
from cluster import start_cluster
from regent_client import Client

ROUNDS, EXECS_PER_ROUND = int(sys.argv[1]), 10
times = collections.defaultdict(list)


@contextlib.contextmanager
def timed(*key):
    started = time.perf_counter()
    yield
    times[key].append(1000 * (time.perf_counter() - started))


def regent_round(network):
    with timed(f"create and first output, network {network}", "Regent"):
        session = regent.sessions.create(network)
        assert session.exec(["echo", "hello"]).stdout == b"hello\n"
    for _ in range(EXECS_PER_ROUND):
        with timed("exec of true", "Regent"):
            assert session.exec(["true"]).exit_code == 0
    session.delete()
    session.wait("terminated")


def docker_round(network):
    with timed(f"create and first output, network {network}", "Docker"):
        container = engine.containers.run("regent-test:1", ["sleep", "9999"], detach=True, network=network)
        assert container.exec_run(["echo", "hello"]).output == b"hello\n"
    for _ in range(EXECS_PER_ROUND):
        with timed("exec of true", "Docker"):
            assert container.exec_run(["true"]).exit_code == 0
    container.remove(force=True)


script = ["tests/support/docker/engine.sh", tempfile.mkdtemp()]
with subprocess.Popen(script, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as daemon:
    try:
        engine = docker.DockerClient(daemon.stdout.readline().strip())
        engine.networks.create("outbound")
        with start_cluster() as cluster:
            regent = Client(cluster.urls, cluster.token)
            for network in ("outbound", "none"):
                cluster.template(network, command=["sleep", "9999"], network=network)
            for number in range(ROUNDS + 1):
                for network in ("outbound", "none"):
                    regent_round(network)
                    docker_round(network)
                if number == 0:  # warms up
                    times.clear()
    finally:
        daemon.communicate()

print("| ms, median (p90) | Regent | Docker SDK | ratio |\n| --- | --- | --- | --- |")
for name in sorted({name for name, _ in times}):
    both = [sorted(times[name, system]) for system in ("Regent", "Docker")]
    cells = [f"{statistics.median(values):.1f} ({values[len(values) * 9 // 10]:.1f})" for values in both]
    print(f"| {name} | {' | '.join(cells)} | {statistics.median(both[0]) / statistics.median(both[1]):.2f} |")
END
