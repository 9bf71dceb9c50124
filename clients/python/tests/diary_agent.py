"""A replica whose handler writes its start and its end to the file `diary`. diary_under_faults.py runs it.

Each entry is one write to a file in append mode, so the file has the order of the events on this machine.
"""

import contextlib
import json
import logging
import os
import time
from pathlib import Path

from regent_client import Client, Command

CRASH_EXIT_CODE = 70
# The test creates this file to make the next handler pause. That handler renames it, and waits for its removal.
HOLD = Path("hold")


def write(event: str, **fields: object) -> None:
    with open("diary", "ab", buffering=0) as diary:
        diary.write(json.dumps({"event": event, "pid": os.getpid(), **fields}).encode() + b"\n")


def work(command: Command) -> dict[str, int]:
    plan = command.payload
    run = {"id": command.id, "number": plan["number"], "token": command.token, "attempt": command.attempt}
    write("start", **run)
    if command.attempt <= plan["crashes"]:
        os._exit(CRASH_EXIT_CODE)

    looks = plan["looks"]
    if plan["may_hold"]:
        with contextlib.suppress(FileNotFoundError):
            held = HOLD.rename(f"held-{os.getpid()}")
            looks = held.read_text() == "looks"
            write("held", **run)
            while held.exists():
                time.sleep(0.01)
    if plan["seconds"] != 0:
        command.progress("working")
    if looks:
        gave_up = command.wait_invalid(plan["seconds"])
    else:
        time.sleep(plan["seconds"])
        gave_up = False

    write("end", **run, outcome="gave_up" if gave_up else "raised" if plan["raises"] else "returned")
    if plan["raises"]:
        raise RuntimeError("planned error")
    return {"token": command.token}


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
    agent = Client().agent("diarist")
    agent.on("work")(work)
    agent.run()
