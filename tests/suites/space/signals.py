"""Stops and kills the helpers of one machine, so that a fault meets a chosen step of a save."""

import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from machines import TIMEOUT

# Seconds for which a helper runs between two checks.
STEP = 0.003


def signal_helpers(machine, number):
    """Sends a signal to the helpers in the control group of a machine. Returns false if there is none."""
    group = f"/regent-systemd-{machine.holder.pid}/"
    is_found = False
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):
            is_helper = (process / "cmdline").read_bytes().startswith(b"regent\0internal\0home\0")
            if is_helper and group in (process / "cgroup").read_text():
                os.kill(int(process.name), number)
                is_found = True
    return is_found


def stop_helper_when(machine, condition):
    """Runs the helpers of a machine in short steps until the condition has a result. Returns that, and leaves them stopped."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        if signal_helpers(machine, signal.SIGSTOP):
            if result := condition():
                return result
            signal_helpers(machine, signal.SIGCONT)
        time.sleep(STEP)
    raise AssertionError(f"no helper of {machine.name} has reached the step")
