"""The suite `space`. Usage, as root: run.py REGENT [CASE...]"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import disks
import forks
import off_site
import promise
from machines import cases

cases.main(
    disks.full_disks_survive_the_loss_of_each_machine,
    forks.forks_in_folders_survive_faults,
    forks.forks_in_a_bucket_survive_faults,
    forks.shared_file_is_mended_under_each_name,
    disks.saves_without_room_go_to_a_new_machine,
    disks.rotation_waits_for_room,
    disks.fuller_disks_end_the_tolerance,
    disks.rescue_stores_only_the_changes,
    off_site.copies_made_during_work_restore_each_home,
    promise.busy_database_is_an_exception,
    promise.failing_saves_end_the_tolerance,
    promise.home_with_a_hanging_save_does_not_return,
)
