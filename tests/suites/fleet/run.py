"""The suite `fleet`. Usage, as root: run.py REGENT [CASE...]

REGENT_TEST_AGENTS sets the size of the fleet, from 20 [default: 200].
"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import guides
import rollout
from machines import cases

cases.main(
    rollout.rollout_survives_its_sender_and_all_nodes,
    guides.guide_leads_from_empty_machines_to_a_rollout,
    guides.reader_finds_the_leader,
)
