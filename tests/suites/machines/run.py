"""The suite `machines`. Usage, as root: run.py REGENT [CASE...]"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import limits
import losses
import turns
from machines import cases

cases.main(
    losses.homes_outlive_each_machine,
    losses.damage_is_repaired_before_a_node_leaves,
    losses.repair_survives_old_disks_full_stores_and_power_cuts,
    losses.restore_waits_for_the_store_with_the_last_saves,
    turns.thirty_users_take_turns_on_twelve_places,
    limits.home_above_its_limit_stops_its_session,
)
