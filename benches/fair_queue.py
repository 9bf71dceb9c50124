#!/usr/bin/env python3
"""Prints the time in which a session starts behind 9,000 queued ones that no agent can run.

    benches/fair_queue.py --regent target/release/regent

Each of these asks for another region, so the leader cannot skip equal ones. Also counts the log entries of the idle cluster.
"""

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dev_cluster import DevCluster, until

QUEUED = 9_000
USERS = 20  # A user can queue 500 sessions.
TRIALS = 5
IDLE_SECONDS = 35  # Longer than the interval at which agents list their sessions.


def queue(cluster, name, user, **placement):
    body = {"name": name, "template": "sleep", "user": user, "whenFull": "queue", "placement": placement}
    cluster.api("POST", "sessions", body)


def time_to_start(cluster, agent, name):
    cluster.api("POST", f"agents/{agent}/cordon")
    queue(cluster, name, "user-0")
    start = time.monotonic()
    cluster.api("POST", f"agents/{agent}/uncordon")
    until(lambda: cluster.api("GET", f"sessions/{name}")["state"] == "running", 0.02)
    return time.monotonic() - start


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    regent = parser.parse_args().regent
    with tempfile.TemporaryDirectory() as folder, DevCluster.start(regent, Path(folder) / "dev") as cluster:
        for n in range(USERS):
            cluster.api("POST", "users", {"username": f"user-{n}", "password": "a long password"})
        with ThreadPoolExecutor(32) as pool:
            list(
                pool.map(
                    lambda n: queue(cluster, f"waits-{n}", f"user-{n % USERS}", region=f"nowhere-{n}"), range(QUEUED)
                )
            )
        times = [time_to_start(cluster, cluster.file["agents"][0]["id"], f"last-{n}") for n in range(TRIALS)]
        print("seconds from room to running:", ", ".join(f"{seconds:.2f}" for seconds in times))

        def revision():
            return int(cluster.request("GET", "/api/v1/templates").getheader("X-Regent-Index"))

        before = revision()
        time.sleep(IDLE_SECONDS)
        print(f"log entries in {IDLE_SECONDS} idle seconds:", revision() - before)


if __name__ == "__main__":
    main()
