"""An action that records when it runs, and the reader of those records.

All agents are on one machine and append to one file, so the order of its lines is that of the events. A run lasts from its first
line to its last, because a killed action cannot record its end.
"""

import collections
import itertools
from dataclasses import dataclass

# Fails unless /srv/releases has its version. Does not end while the diary has as many completed runs as /srv/limit allows.
ACTION = r"""#!/bin/sh
read -r version
note() { echo "$REGENT_AGENT $version $REGENT_ATTEMPT $$ $1" >> /srv/diary; }
note began
sleep 0.2
while [ "$(grep -c completed /srv/diary)" -ge "$(cat /srv/limit)" ]; do
  note waits
  sleep 0.2
done
if [ ! -e "/srv/releases/$version" ]; then
  note failed
  echo "there is no release $version" >&2
  exit 1
fi
note completed
echo "$REGENT_AGENT has $version from $REGENT_SENDER"
"""


@dataclass
class Run:
    agent: str
    version: int
    attempt: int
    pid: int
    first_line: int
    last_line: int = 0
    last_word: str = ""


def read(machine) -> list[Run]:
    runs: list[Run] = []
    by_pid: dict[str, Run] = {}
    for number, line in enumerate(machine.path("/srv/diary").read_text().splitlines()):
        agent, version, attempt, pid, word = line.split()
        if word == "began":
            by_pid[pid] = Run(agent, int(version), int(attempt), int(pid), number)
            runs.append(by_pid[pid])
        by_pid[pid].last_line = number
        by_pid[pid].last_word = word
    return runs


def most_at_once(runs: list[Run]) -> int:
    changes = collections.Counter(run.first_line for run in runs)
    changes.subtract(run.last_line + 1 for run in runs)
    return max(itertools.accumulate(change for _, change in sorted(changes.items())))
