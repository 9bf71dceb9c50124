"""Runs a measurement apart from the machine, and reads the memory of its processes."""

import collections
import contextlib
from collections.abc import Iterable
from pathlib import Path

# Prefix of a command that reaches only loopback. Needs root and iproute2.
# The shell is the init process of the namespace. All other processes end with it.
NAMESPACES = [
    *"unshare --net --pid --mount-proc --kill-child bash -ec".split(),
    'ip link set lo up; "$@"; exit',
    "init",
]


def megabytes(pid: int | str, field: str) -> float:
    with contextlib.suppress(OSError):  # The process has ended.
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024 / 1e6
    return 0


def with_descendants(pids: Iterable[int]) -> list[int]:
    children = collections.defaultdict[int, list[int]](list)
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has ended.
            parent = int(stat.read_text().rpartition(")")[2].split()[1])
            children[parent].append(int(stat.parent.name))
    found = list(pids)
    for pid in found:
        found += children[pid]
    return found
