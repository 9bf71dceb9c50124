"""The suite `set_up`. Usage, as root: run.py REGENT [CASE...]"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import boot
import browsers
import company
import keys
import membership
import obstacles
from machines import cases

cases.main(
    obstacles.failed_checks,
    obstacles.killed_init,
    obstacles.killed_join,
    obstacles.hostile_agent,
    boot.boot_without_a_quorum,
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
    company.playbook,
    company.all_machines_move,
    company.one_machine_moves,
    company.shared_address,
    company.services_are_checked,
    company.drop_in_follows_the_checks,
    company.agents_share_a_token,
    company.drift,
    keys.interrupted_rotation,
    keys.rotation,
    keys.years,
    browsers.trial,
    browsers.browser_problems,
    browsers.acme,
)
