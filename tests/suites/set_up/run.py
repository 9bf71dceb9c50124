"""Runs the cases of the suite `set_up`, each on new machines. Requires root.

run.py REGENT [CASE...]
"""

import shutil
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import browsers
import keys
import membership
import obstacles
from machines import Network

CASES = [
    obstacles.failed_checks,
    obstacles.killed_init,
    obstacles.killed_join,
    membership.join_and_leave,
    membership.destroyed_machine,
    membership.cut_off_machine,
    membership.restore,
    membership.all_machines_lost,
    membership.restore_across_rotation,
    membership.wiped_node,
    keys.interrupted_rotation,
    keys.rotation,
    keys.years,
    browsers.trial,
    browsers.browser_problems,
    browsers.acme,
]


def main(regent, *names):
    cases = {case.__name__: case for case in CASES}
    if not set(names) <= set(cases):
        sys.exit(f"unknown case; choose from: {' '.join(cases)}")
    # Two at a time, because the cases mostly wait.
    with ThreadPoolExecutor(2) as pool:
        passed = list(pool.map(lambda name: passes(cases[name], regent), names or cases))
    sys.exit(0 if all(passed) else 1)


def passes(case, regent):
    folder = Path(tempfile.mkdtemp(prefix=f"regent-{case.__name__}-"))
    start = time.monotonic()
    try:
        with Network(regent, folder) as network:
            case(network)
    except Exception:
        print(f"{traceback.format_exc()}{case.__name__}: FAILED; the commands and journals are in {folder}/log")
        return False
    shutil.rmtree(folder)
    print(f"{case.__name__}: passed in {time.monotonic() - start:.0f} s")
    return True


if __name__ == "__main__":
    main(*sys.argv[1:])
