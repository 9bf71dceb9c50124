#!/usr/bin/env python3
"""Runs a command as on an overloaded laptop: beside two busy loops, and with all its processes stopped for 2 s in every 20.

    tests/support/pauses.py COMMAND...

Exits with the status of the command.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

BUSY_LOOPS = 2
PAUSE_SECONDS = 2
RUN_SECONDS = 18
PR_SET_CHILD_SUBREAPER = 36


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    # Sessions outlive their agents. They become children of this process, which can then still find them.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    # Unwinds the stack, so that no process stays stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))

    busy_loop = ["sh", "-c", f"while kill -0 {os.getpid()} 2> /dev/null; do :; done"]
    loops = {os.posix_spawnp("sh", busy_loop, os.environ) for _ in range(BUSY_LOOPS)}
    command = subprocess.Popen(sys.argv[1:])
    try:
        while (status := wait(command.pid, RUN_SECONDS)) is None:
            pause(spared=loops)
    finally:
        command.terminate()
    sys.exit(status)


def wait(command, seconds):
    """Reaps children for this time. Returns the exit code of the command as soon as it has ended."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == command:
            return os.waitstatus_to_exitcode(status)
        if pid == 0:
            time.sleep(0.01)
    return None


def pause(spared):
    """Stops all descendants for a while. Those that a test has stopped remain so afterwards."""
    stopped = []
    try:
        # Parents are stopped first and continued last, so that none of them sees a stopped child.
        queue = [pid for pid in children(os.getpid()) if pid not in spared]
        for pid in queue:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if not is_stopped(pid):
                    stopped.append(pid)
                    os.kill(pid, signal.SIGSTOP)
                queue.extend(children(pid))
        time.sleep(PAUSE_SECONDS)
    finally:
        for pid in reversed(stopped):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def children(pid):
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            yield from map(int, (thread / "children").read_text().split())


def is_stopped(pid):
    return b"\nState:\tT" in Path(f"/proc/{pid}/status").read_bytes()


if __name__ == "__main__":
    main()
