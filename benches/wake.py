#!/usr/bin/env python3
"""Compares two builds: the time to wake a sandbox on its own agent, and the log entries of a start.

    benches/wake.py OLD NEW [ROUNDS]

Needs root and the sandbox. The builds alternate, so that both meet the same load. All figures are medians.
"""

import contextlib
import itertools
import os
import pathlib
import statistics
import sys
import tempfile
import time

from dev_cluster import DevCluster, until

WARM_UP, ROUNDS = 2, 40
# Seconds without a log entry after which a cluster counts as idle. Longer than the save of an empty home.
QUIET = 0.5
# With a smaller share of a core, its limit would delay the start.
SPEC = {"command": ["sleep", "9999"], "defaultResources": {"cpu": "500m", "memory": "256Mi"}}
MODES = ["pause", "restart"]


def start_cluster(stack, regent):
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    cluster = stack.enter_context(DevCluster.start(os.path.abspath(regent), folder, "--nodes", "1"))
    cluster.start_agent("box", "box", 60)
    for mode in MODES:
        cluster.api("POST", "templates", {"metadata": {"name": mode}, "spec": SPEC | {"hibernate": mode}})
    return cluster


def settle(cluster, name, state):
    """Waits until a session is in a state, and the log no longer grows."""

    def is_quiet():
        before = revision(cluster)
        time.sleep(QUIET)
        return revision(cluster) == before

    until(lambda: cluster.api("GET", f"sessions/{name}")["state"] == state)
    until(is_quiet)


def revision(cluster):
    return int(cluster.api("GET", "cluster")["members"][0]["appliedIndex"])


def start(cluster, name, mode, home):
    """Starts a session, and returns the number of its log entries."""
    before = revision(cluster)
    cluster.create(name, "box", mode, home=name if home == "saved" else None)
    settle(cluster, name, "running")
    return revision(cluster) - before


def wake(cluster, name):
    """Hibernates a session. Returns the milliseconds from the request to wake it until it runs."""
    cluster.api("PUT", f"sessions/{name}/hibernate")
    settle(cluster, name, "hibernated")
    with cluster.request("GET", "/api/v1/events?kinds=session.running", Accept="text/event-stream") as events:
        began = time.perf_counter()
        cluster.api("PUT", f"sessions/{name}/wake")
        next(line for line in events if b"session.running" in line)
        return (time.perf_counter() - began) * 1000


def main(old, new, rounds=ROUNDS):
    for mode, home in itertools.product(MODES, ["unsaved", "saved"]):
        with contextlib.ExitStack() as stack:
            clusters = [start_cluster(stack, regent) for regent in (old, new)]
            entries = [[start(cluster, name, mode, home) for cluster in clusters] for name in "abc"]
            times = [[wake(cluster, "a") for cluster in clusters] for _ in range(WARM_UP + int(rounds))]
        before, after = map(statistics.median, zip(*times[WARM_UP:], strict=False))
        counts = ", then ".join(str(statistics.median(build)) for build in zip(*entries, strict=False))
        print(
            f"{mode}, {home} home: {before:.1f} ms, then {after:.1f} ms; ratio {after / before:.2f}; entries per start: {counts}"
        )


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    main(*sys.argv[1:])
