"""Maintenance and faults. Each begins as soon as the status tolerates a failure, while users work."""

import random
import time
from contextlib import contextmanager

from machines.cluster import RESTORE_WITH_TOKENS, join_commands
from machines.machine import STORE
from off_site import OffSiteCopy
from on_call import FILLER, FULL_DISK

WEEKS = 52
AGENTS = "'regent-agent@*'"
# Events of a year, besides the monthly reboots, the deaths and the restores.
COUNTS = {
    "drain": 4,
    "rolling_restart": 3,
    "power_cut": 4,
    "blackout": 2,
    "partition": 1,
    "mistaken_loss": 1,
    "full_disk": 2,
    "replica_failure": 4,
}
FLIPPED_BITS = 3
# These events stop all work, and choose the visitors of their week.
RESTORES = ["restore", "all_machines_lost"]
# A week with one of these events begins with disks that are as full as the status accepts.
LOSSES = ["death", "partition", "mistaken_loss"]
# Time until the operator reacts. Users, saves and the log keep writing meanwhile.
FULL_DISK_SECONDS = 40


def plan(seed):
    """Returns the names of the events of each week."""
    chance = random.Random(f"plan {seed}")
    weeks = [[] for _ in range(WEEKS)]
    # Damage counts as the one failure until the weekly check, and a restore stops all work.
    # So these have their weeks alone.
    alone = RESTORES + ["flipped_bit"] * FLIPPED_BITS
    for week, name in zip(chance.sample(range(4, WEEKS), len(alone)), alone, strict=True):
        weeks[week].append(name)
    others = [week for week in range(1, WEEKS) if not weeks[week]]
    for week in others[::4]:
        weeks[week].append("reboots")
    for name, count in COUNTS.items():
        # A full disk costs homes their oldest saves. Their history must be whole again before the stores can level off.
        possible = [week for week in others if name != "full_disk" or week < WEEKS // 4]
        for week in chance.choices(possible, k=count):
            weeks[week].append(name)
    for events in weeks:
        chance.shuffle(events)
    # The year begins with the former version. Most of it has the new one, but the first months are enough for a long history.
    weeks[chance.choice([week for week in others if WEEKS // 8 <= week < WEEKS // 4])].append("upgrade")
    # A death always follows another event.
    for week in chance.choices([week for week in others if weeks[week]], k=3):
        weeks[week].append("death")
    return weeks


class Events:
    def __init__(self, rack, people, services, operator, seed):
        self.rack = rack
        self.people = people
        self.services = services
        self.operator = operator
        self.random = random.Random(f"events {seed}")
        # Positions in the rack, in the order in which their machines die.
        self.doomed = self.random.sample(range(3), 3)
        # The damaged content of each file with a flipped bit, by its store and its path in a repository.
        self.damaged = {}

    def choose(self):
        machine = self.random.choice(self.rack.machines)
        self.rack.say(f"  on {machine.name}")
        return machine

    def reboots(self):
        for machine in self.random.sample(self.rack.machines, 3):
            self.operator.wait_for_tolerance()
            self.reboot(machine)

    def reboot(self, machine):
        machine.shut_down()
        self.services.wait_for("writer")
        machine.power_on()

    def drain(self):
        machine = self.choose()
        machine.run(f"regent agent drain {machine.name} --deadline 10s --wait")
        self.operator.wait_for_tolerance()
        self.reboot(machine)
        self.rack.admin(f"regent agent uncordon {machine.name}")

    def rolling_restart(self):
        for machine in self.random.sample(self.rack.machines, 3):
            self.operator.wait_for_tolerance()
            machine.run(f"systemctl restart regent {AGENTS}")

    def upgrade(self):
        # Machines get this program at each boot.
        self.rack.regent = self.rack.shared / "new"
        for machine in self.random.sample(self.rack.machines, 3):
            self.operator.wait_for_tolerance()
            # The disks are as full as the status accepts, and have no room for a copy of the program.
            machine.run("mount --bind /opt/new /usr/local/bin/regent")
            machine.run(f"systemctl restart regent {AGENTS}")
        self.rack.eventually(self.rack.admin, "echo value | regent secret set key")

    def power_cut(self):
        machine = self.choose()
        machine.power_off()
        self.services.wait_for("writer", "job")
        machine.power_on()

    def blackout(self):
        """Cuts the power of all machines. That is beyond the tolerance, but must cost only time."""
        self.services.wait_for("writer")
        for step in "stop_disks", "power_off", "power_on":
            for machine in self.rack.machines:
                getattr(machine, step)()

    def partition(self):
        with self.losing_singleton() as machine:
            machine.cut_off()
            self.people.allow_loss(machine)
            self.services.wait_for("writer", "job")
        machine.connect()

    def mistaken_loss(self):
        """Gives up a machine whose sessions still run, because its agent has stopped."""
        with self.losing_singleton() as machine:
            machine.run(f"systemctl stop {AGENTS}")
            self.people.allow_loss(machine)
            self.rack.eventually(self.rack.admin, f"regent agent lost {machine.name}")
        machine.run("systemctl start multi-user.target")

    @contextmanager
    def losing_singleton(self):
        """Yields the machine of the exclusive session, and then waits until that runs elsewhere."""
        self.services.wait_for("singleton")
        agent = self.rack.query("regent session get singleton")["agentId"]
        copies = self.services.witness.copies["singleton"]
        before = len(copies)
        yield self.rack.named(agent)

        def has_moved():
            assert len(copies) > before, "the exclusive session has not moved"

        self.rack.eventually(has_moved)

    def death(self):
        machine = self.rack.machines[self.doomed.pop()]
        self.rack.say(f"  of {machine.name}")
        machine.destroy()
        for home in self.people.allow_loss(machine):
            home.is_destroyed = True
        self.services.wait_for("writer", "job")
        self.operator.dead.append(machine)
        self.operator.wait_for_error({"node_unreachable"})

    def full_disk(self):
        """Lets another program take all space, except that which ext4 keeps for root."""
        machine = self.choose()
        self.operator.full_disk_day = self.rack.day
        machine.run(f"fallocate --length $(df --output=avail -B1 /srv | tail -n 1) {FILLER}")
        self.operator.wait_for_error(FULL_DISK)
        time.sleep(FULL_DISK_SECONDS)
        self.services.wait_for("writer", "job")

    def replica_failure(self):
        machine = self.rack.machines[0]
        self.operator.wait_for_health()
        leader = self.services.leading_replica()
        machine.run(f"systemctl kill --kill-whom main --signal STOP {leader}")

        def is_replaced():
            assert self.services.leading_replica() != leader, f"no replica has replaced {leader}"

        self.rack.eventually(is_replaced)
        machine.run(f"systemctl kill --kill-whom main --signal {self.random.choice(['CONT', 'KILL'])} {leader}")

    def flipped_bit(self):
        """Damages five files of repositories in one store."""
        store = self.choose().path(STORE)
        files = sorted(file for file in store.rglob("?" * 64) if file.is_file())
        for file in self.random.sample(files, min(5, len(files))):
            data = bytearray(file.read_bytes())
            data[self.random.randrange(len(data))] ^= 1
            with open(file, "r+b") as damaged:
                damaged.write(data)
            self.damaged[store, "/".join(file.relative_to(store).parts[1:])] = data

    def assert_damage_is_gone(self):
        """Checks each repository, because forks share a damaged file."""
        for (store, path), data in self.damaged.items():
            for file in [repository / path for repository in store.iterdir()]:
                assert not file.exists() or file.read_bytes() != data, f"the weekly check has not repaired {file}"
        self.damaged.clear()

    def restore(self):
        """Follows docs/operate/routine.md, with a backup from before the work of this week."""
        first, *others = self.random.sample(self.rack.machines, 3)
        count = self.services.writer.count
        first.run("umask 077; regent cluster backup backup; regent cluster recovery-key > recovery.key")
        visitors = self.people.choose_visitors()
        self.people.work(visitors)
        self.rack.eventually(visitors[0].take_snapshot)

        for machine in self.rack.machines:
            machine.run("systemctl stop job")
            self.operator.repair("restore", machine, "regent leave --force")
        self.services.writer.count = count
        joins = join_commands(self.operator.repair("restore", first, RESTORE_WITH_TOKENS))
        for machine, join in zip(others, joins, strict=True):
            self.operator.repair("restore", machine, join)
        for machine in self.rack.machines:
            self.services.install(machine)

        self.operator.wait_for_end_of("store_awaited")
        for user in visitors:
            self.rack.eventually(self.operator.return_home, user)
            self.rack.eventually(user.check_snapshot)

    def all_machines_lost(self):
        off_site = OffSiteCopy(self.rack, self.people, self.services, self.operator)
        off_site.make()
        off_site.restore()
        self.operator.wait_for_tolerance()
        off_site.check()
