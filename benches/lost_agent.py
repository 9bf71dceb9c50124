#!/usr/bin/env python3
"""Prints the longest wait of a write and of a renewal while an agent with thousands of sessions and aged homes is lost.

    benches/lost_agent.py --regent target/release/regent --aged-homes target/release/aged_homes

Fails if it causes an election, or if the holder of a lease loses it.
"""

import argparse
import os
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dev_cluster import DevCluster, until

REQUEST_INTERVAL = 0.01
# An idle node takes a snapshot after this many entries.
WRITES_FOR_SNAPSHOT = 1_000
# Seconds for which the writes go on after the loss, while the sessions are placed again.
AFTERMATH = 10


def create_state(arguments, folder):
    """Leaves the data of a stopped cluster in the folder. Its agent `full` has the sessions."""
    with DevCluster.start(arguments.regent, folder) as cluster:
        cluster.api("POST", f"agents/{cluster.file['agents'][0]['id']}/cordon")
        for count in range(WRITES_FOR_SNAPSHOT):
            write(cluster, count)
        snapshot = until(lambda: next(folder.glob("node-1/snapshots/*.snapshot"), None), 0.1).read_bytes()
    aged = subprocess.check_output([arguments.aged_homes, str(arguments.sessions)], input=snapshot)
    print(f"snapshot: {len(aged) / 1e6:.0f} MB")
    # The later entries of the logs have another parent now, and are void.
    for snapshots in folder.glob("node-*/snapshots"):
        for old in snapshots.iterdir():
            old.unlink()
        (snapshots / "0.snapshot").write_bytes(aged)


def write(cluster, count):
    cluster.api("PUT", "users/admin/quota", {"sessions": count + 1})


def longest_wait(request, is_done):
    """Repeats a request, and returns its longest duration."""
    durations = []
    while not is_done():
        start = time.monotonic()
        request(len(durations))
        durations.append(time.monotonic() - start)
        time.sleep(REQUEST_INTERVAL)
    return max(durations)


def lose_agent(cluster):
    start = time.monotonic()
    cluster.api("POST", "agents/full/lost", {})
    print(f"the loss took {time.monotonic() - start:.2f} s")
    time.sleep(AFTERMATH)


def hold_lease(regent, cluster):
    urls = ",".join(node["http"] for node in cluster.file["nodes"])
    variables = os.environ | {"REGENT_URL": urls, "REGENT_TOKEN": cluster.file["admin_token"]}
    holder = subprocess.Popen([regent, "lease", "hold", "job", "--", "sleep", "1h"], env=variables)
    until(lambda: cluster.request("GET", "/api/v1/leases/job").status == 200, 0.05)
    return holder


def measure(arguments, cluster):
    until(lambda: cluster.api("GET", "agents/full")["status"] == "offline", 0.5)
    cluster.api("POST", f"agents/{cluster.file['agents'][0]['id']}/uncordon")
    assert cluster.running_on("full") == arguments.sessions
    term = cluster.api("GET", "cluster")["term"]
    holder = hold_lease(arguments.regent, cluster)
    try:
        grant = cluster.api("POST", "leases/probe/acquire", {"holder": "probe", "ttlMs": 60_000})

        def renew(_):
            cluster.api("POST", "leases/probe/renew", {"token": grant["token"]})

        with ThreadPoolExecutor(3) as pool:
            loss = pool.submit(lose_agent, cluster)
            writes = pool.submit(longest_wait, lambda count: write(cluster, count), loss.done)
            renewals = pool.submit(longest_wait, renew, loss.done)
        loss.result()
        print(f"longest wait of a write: {writes.result():.2f} s, of a renewal: {renewals.result():.2f} s")
        assert cluster.running_on("full") == 0
        assert cluster.api("GET", "cluster")["term"] == term, "there was an election"
        assert holder.poll() is None, "the lease was lost"
    finally:
        holder.terminate()
        holder.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--regent", required=True, help="path of the program")
    parser.add_argument("--aged-homes", required=True, help="path of the program in benches/states")
    parser.add_argument("--sessions", type=int, default=5_000)
    arguments = parser.parse_args()
    # As on machines with one processor, where any long computation in the runtime would hold up the heartbeats.
    os.environ["TOKIO_WORKER_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "dev"
        create_state(arguments, folder)
        with DevCluster.start(arguments.regent, folder) as cluster:
            measure(arguments, cluster)


if __name__ == "__main__":
    main()
