"""Keeps the disks as full as the status accepts.

Each machine has one small disk for its log, store and homes. A file of other data takes the space that Regent has not asked for.
The operator enlarges a disk by shortening that file.
"""

MIB = 1 << 20
DISK_SIZE = "768M"
OTHER_DATA = "/srv/other-data"
# Less than the home of a regular, so that the status must object. More than the changes of a week, because a home gives up its
# history if its stores have no spare space.
TOO_LITTLE = 12 * MIB


class Disks:
    def __init__(self, rack):
        self.rack = rack
        # Bytes of other data, by the name of the machine.
        self.filled = {}

    def spare(self, machine):
        """Returns the bytes that returning homes and second copies may take. They leave a fifth of the disk free."""
        size, free = map(int, machine.run("df --output=size,avail -B1 /srv | tail -n 1").split())
        return free - size // 5

    def overfill(self):
        for machine in self.rack.machines:
            self.resize(machine, self.spare(machine) - TOO_LITTLE)

    def assert_reported(self):
        """Asserts that each agent has reported its overfilled disk."""
        for machine in self.rack.machines:
            agent = self.rack.query(f"regent agent get {machine.name}")
            assert "diskFree" in agent, agent
            assert agent["diskFree"] - agent["diskTotal"] // 5 < self.spare(machine) + TOO_LITTLE // 2, agent

    def copy_size(self, former, successor):
        """Leaves a new machine as much space as its predecessor had."""
        self.resize(successor, self.filled.get(former.name, 0))

    def resize(self, machine, added):
        """Adds other data, or removes some if `added` is negative."""
        length = max(1, self.filled.get(machine.name, 0) + added)
        machine.run(
            f"truncate --size {length} {OTHER_DATA}; fallocate --length {length} {OTHER_DATA}; sync {OTHER_DATA}"
        )
        self.filled[machine.name] = length
