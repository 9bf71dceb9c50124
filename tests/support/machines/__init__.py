"""Machines for tests that set up Regent as an operator does, with `regent init` and `regent join`. Requires root.

- `cases` runs the cases of a suite. A case is a function that receives a new `Network`.
- `network` boots machines, and connects them.
- `machine` is a container with systemd and the shipped units. It can be cut off, shut down, or lose its power.
- `disk` is a file system that loses unsynced data in a power cut.
- `cluster` has the steps and checks that several cases share, such as `create_cluster`.

All machines, mounts and links end with the test, also if it is killed.
"""

import subprocess
import time
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[3]
# Limit of each command and each wait, in seconds. Longer than `regent join` waits for a service.
TIMEOUT = 200
DAY = 86_400


def eventually(check, *arguments):
    """Repeats a function until its assertions hold, and returns its result."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        try:
            return check(*arguments)
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.5)


def shell(script):
    """Runs a script outside of the machines, and returns its output."""
    return subprocess.check_output(["bash", "-ec", script], text=True).strip()
