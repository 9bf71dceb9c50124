"""Copies backups and stores while people work, and restores them on new machines. Runs the commands of docs/operate/backup.md."""

import copy
import json
import re

from machines import PROJECT
from machines.cluster import RESTORE_WITH_TOKENS, join_commands
from machines.machine import STORE
from rack import require

BACKUP = "/var/lib/regent-backups/last"
# `tar` pauses this often for a second, so that saves and forks happen while it reads a store.
PAUSES = 6
TAR_RECORD_BYTES = 10_240


class OffSiteCopy:
    def __init__(self, rack, people, services, operator):
        self.rack = rack
        self.people = people
        self.services = services
        self.operator = operator
        page = (PROJECT / "docs/operate/backup.md").read_text()
        self.pack, self.unpack = re.findall(r"(?m)^    (tar .*)", page)

    def make(self):
        """Writes one archive after the other. Each has saves that the earlier ones lack."""
        # The archives must have all steps so far.
        for user in self.people.users:
            if user.home.steps:
                self.rack.eventually(user.log_in)
                self.rack.eventually(user.take_snapshot)
        self.homes = {user: copy.deepcopy(user.home) for user in self.people.users}
        self.count = self.services.writer.count
        self.key = self.rack.admin("regent cluster recovery-key")
        self.rack.machines[0].run(f"regent cluster backup {BACKUP}")

        visitors = self.people.choose_visitors()
        for n, machine in enumerate(self.rack.machines):
            group = visitors[n :: len(self.rack.machines)]
            thread = self.rack.spawn(self.work_and_save, group)
            self.write_archive(machine)
            thread.join()

    def work_and_save(self, visitors):
        for user in visitors:
            self.people.work([user])
            self.rack.eventually(user.take_snapshot)

    def write_archive(self, machine):
        records = int(machine.run(f"du -sb {STORE} || true").split()[0]) // TAR_RECORD_BYTES
        result = machine.attempt(f"""
            ln -s /opt/{machine.name}.tar copy.tar
            export TAR_OPTIONS='--checkpoint={records // PAUSES + 1} --checkpoint-action=sleep=1'
            {self.pack}""")
        # The code 1 means that files have changed meanwhile.
        require(result.returncode <= 1, f"failed copy: {machine.name}$ {self.pack}\n{result.stderr}")

    def restore(self):
        """Destroys all machines, and continues on new ones with only the archives and the recovery key."""
        old = list(self.rack.machines)
        for machine in old:
            machine.destroy()
        for n, former in enumerate(old):
            successor = self.rack.add_machine()
            self.operator.disks.copy_size(former, successor)
            successor.run(f"ln -s /opt/{former.name}.tar copy.tar")
            self.repair(successor, self.unpack)
            successor.run(f"rm copy.tar /opt/{former.name}.tar")
            self.rack.machines[n] = successor
        self.services.writer.count = self.count

        first, *others = self.rack.machines
        first.run(f"umask 077; cat > recovery.key; mv {BACKUP} backup", self.key)
        for machine, join in zip(others, join_commands(self.repair(first, RESTORE_WITH_TOKENS)), strict=True):
            self.repair(machine, join)
        first.run("rm backup recovery.key")
        for machine in self.rack.machines:
            self.services.install(machine)
        for former in old:
            self.repair(first, f"regent agent lost {former.name}")
        self.operator.wait_for_end_of("store_awaited")
        for former in old:
            self.rack.eventually(self.delete_agent, former)

    def delete_agent(self, former):
        """Fails until its homes have moved. A home that began during the copy may have no save in any archive."""
        advice = " ".join(problem["message"] for problem in self.operator.status()["problems"])
        for user, home in self.homes.items():
            if not home.steps and f"home delete {home.name} " in advice:
                user.home = home
                user.replace_destroyed_home()
                self.homes[user] = user.home
        self.rack.admin(f"regent agent delete {former.name}")

    def delete_incomplete_snapshots(self, user):
        """Follows the advice of the status. The archives may have only the name of a snapshot from during the copy."""
        user.log_in()
        for save in json.loads(user.regent(f"home history {user.home.name} -o json")):
            if save["atRisk"]:
                is_late = save["name"] == f"step-{len(user.home.steps) + 1}"
                require(is_late, f"lost files: no archive has {user.home.name}@{save['name']}")
                user.regent(f"home delete {user.home.name}@{save['name']}")

    def repair(self, machine, command):
        return self.operator.repair("all machines lost", machine, command)

    def check(self):
        """Compares each home with its steps from before the copy. The one step during the copy may be there, or not."""
        for user, home in self.homes.items():
            # A visit during the copy has replaced the snapshot, so the archives may have either one.
            if user.home.snapshot_steps != home.snapshot_steps:
                home.snapshot_steps = 0
            user.home = home
            if home.steps:
                self.rack.eventually(self.delete_incomplete_snapshots, user)
                for action in user.check_home, user.check_snapshot, user.fetch_deleted_note, user.delete_session:
                    self.rack.eventually(user.attempt, action)
