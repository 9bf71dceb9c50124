"""Lives through a year with three machines and thirty users (docs/internals/year.md). Requires root."""

import argparse
import random
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import events
import levels
import report
from machines import PROJECT
from machines.cluster import init_and_join
from on_call import Operator
from people import REGULARS, People
from rack import Rack
from services import Services

# Broken rules of a test build, with weeks that expose each and the violation that a checker must report.
FAULTS = {
    "acknowledged-before-synced": ("blackout,blackout,blackout", "lost write"),
    "host-lease-ignored": ("mistaken_loss", "two copies"),
    "manifests-ignored": (",restore,", "lost files"),
}
# The homes of a deleted user stay for 30 days. Their repositories are deleted later.
CLEAN_UP_WEEKS = 7


class Year:
    def __init__(self, rack, seed, weeks):
        self.rack = rack
        self.seed = seed
        self.weeks = weeks
        self.samples = []
        for _ in range(3):
            rack.machines.append(rack.add_machine())
        init_and_join(*rack.machines)
        (rack.shared / "ca.pem").write_text(rack.admin("regent cluster ca"))
        self.services = Services(rack)
        self.people = People(rack, seed)
        self.operator = Operator(rack, self.services)
        self.events = events.Events(rack, self.people, self.services, self.operator, seed)

    def live(self):
        first, *others = self.weeks
        self.live_week(first)
        # The status objects to full disks only when there are homes.
        self.operator.tighten_disks()
        for names in others:
            self.live_week(names)
        self.rack.say("checking all homes")
        for user in self.people.users:
            if user.home.steps:
                for action in user.check_home, user.fetch_deleted_note, user.delete_session:
                    self.rack.eventually(action)
        self.clean_up()
        if len(self.weeks) == events.WEEKS:
            levels.check(self.samples)

    def live_week(self, names):
        if self.samples and any(name in events.LOSSES for name in names):
            self.operator.tighten_disks()
        visitors = [] if any(name in events.RESTORES for name in names) else self.people.choose_visitors()
        threads = [self.rack.spawn(self.people.work, visitors[half::2]) for half in range(2)]
        for name in names:
            self.operator.wait_for_tolerance()
            self.rack.say(name)
            getattr(self.events, name)()
        self.operator.wait_for_tolerance()
        for thread in threads:
            thread.join()
        self.people.replace_destroyed_homes()
        self.services.wait_for("writer", "job", "singleton")
        self.services.leading_replica()

        self.pass_week()
        self.rack.eventually(self.events.assert_damage_is_gone)
        self.people.turn_over()
        self.samples.append(self.rack.eventually(levels.measure, self.rack, self.people.users[:REGULARS]))

    def pass_week(self):
        self.operator.wait_for_health()
        self.rack.advance(7)
        self.rack.eventually(self.assert_date)
        self.operator.wait_for_health()

    def assert_date(self):
        """Checks that a new record has the date of the machines."""
        self.rack.admin('regent token create --expires-in 1m -o json | grep "createdAt.*$(date -uI)"')

    def clean_up(self):
        self.rack.say("deleting all users")
        self.services.writer.stop()
        for user in self.people.users:
            self.rack.admin(f"regent user delete {user.name}")
        self.rack.admin("regent session delete singleton --wait")
        for _ in range(CLEAN_UP_WEEKS):
            self.pass_week()
        # Agents remove the log of an exited copy after 24 real hours, or when they connect again.
        self.events.rolling_restart()
        self.rack.eventually(levels.assert_nothing_is_left, self.rack)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("regent")
    parser.add_argument("--former", required=True, help="program before the event `upgrade`")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument(
        "--weeks", help="events instead of the random ones, such as `,drain+death,restore` for three weeks"
    )
    parser.add_argument("--fault", choices=FAULTS, help="break this rule, and pass only if a checker notices it")
    arguments = parser.parse_args()
    script, expected = FAULTS.get(arguments.fault, (arguments.weeks, "passed"))
    weeks = [week.replace("+", " ").split() for week in script.split(",")] if script else events.plan(arguments.seed)

    first = arguments.former if any("upgrade" in names for names in weeks) else arguments.regent
    rack = Rack(first, Path(tempfile.mkdtemp(prefix="regent-year-")), arguments.fault)
    shutil.copy(arguments.regent, rack.shared / "new")
    rack.say(f"seed {arguments.seed}; the commands, journals and disks are in {rack.folder}")
    began = time.monotonic()
    year = Year(rack, arguments.seed, weeks)
    try:
        year.live()
        result = f"passed in {(time.monotonic() - began) / 60:.0f} minutes"
    except Exception as error:
        traceback.print_exc()
        result = str(error)
    rack.say(result)
    report.write(year, result, PROJECT / f"target/year/{arguments.seed}")
    if not result.startswith(expected):
        sys.exit(1)
    rack.close()
    shutil.rmtree(rack.folder)


if __name__ == "__main__":
    main()
