"""The suite `set_up`. Usage, as root: run.py REGENT [CASE...]"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import browsers
import keys
import membership
import obstacles
from machines import cases

cases.main(
    obstacles.failed_checks,
    obstacles.killed_init,
    obstacles.killed_join,
    obstacles.hostile_agent,
    membership.first_session,
    membership.join_and_leave,
    membership.cloned_machine,
    membership.clone_without_a_network,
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
)
