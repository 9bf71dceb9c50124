"""Runs the cases of a suite, each on new machines."""

import shutil
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from machines.network import Network


def main(*functions):
    """Runs the cases that the command line names, or all."""
    cases = {case.__name__: case for case in functions}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(cases):
        sys.exit(f"usage: {sys.argv[0]} REGENT [CASE...]\ncases: {' '.join(cases)}")
    regent, *names = sys.argv[1:]
    # Two at a time, because the cases mostly wait.
    with ThreadPoolExecutor(2) as pool:
        passed = list(pool.map(lambda name: passes(cases[name], regent), names or cases))
    sys.exit(0 if all(passed) else 1)


def passes(case, regent):
    folder = Path(tempfile.mkdtemp(prefix=f"regent-{case.__name__}-"))
    start = time.monotonic()
    try:
        with closing(Network(regent, folder)) as network:
            case(network)
    except Exception:
        print(f"{traceback.format_exc()}{case.__name__}: FAILED; the commands and journals are in {folder}")
        return False
    shutil.rmtree(folder)
    print(f"{case.__name__}: passed in {time.monotonic() - start:.0f} s")
    return True
