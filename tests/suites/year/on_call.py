"""The operator. She repairs only errors that the status names, and only as it says.

Any other problem must end by itself.
"""

import json
import re
import time

from disks import MIB, Disks
from machines.cluster import join_commands
from rack import require

FILLER = "/srv/filler"
FULL_DISK = {"disk_low", "store_full", "agent_disk_low"}
ENLARGEMENT = 8 * MIB
# Seconds until the status knows the new size of a disk. Agents report it with their heartbeats.
ENLARGEMENT_INTERVAL = 12
# Spare space that is enough for a second copy of any repository.
ROOM_FOR_MIRROR = 40 * MIB
# Seconds after which missing mirrors count as an error. The status waits for a real hour.
MIRROR_PATIENCE = 90


class Operator:
    def __init__(self, rack, services):
        self.rack = rack
        self.services = services
        # Machines that do not start again.
        self.dead = []
        # The day, cause and command of each repair.
        self.repairs = []
        # The days on which the status had each code as an error.
        self.errors = {}
        self.disks = Disks(rack)
        self.enlarged_at = 0
        self.mirrored_at = time.monotonic()
        # The last day on which another program has filled a disk.
        self.full_disk_day = None

    def status(self):
        status = json.loads(self.rack.admin("regent cluster status -o json"))
        for problem in status["problems"]:
            if problem["severity"] == "error":
                self.errors.setdefault(problem["code"], set()).add(self.rack.day)
            is_expected = self.full_disk_day == self.rack.day
            require(is_expected or problem["code"] not in FULL_DISK, f"full disk: Regent has filled it: {problem}")
        return status

    def wait_for_tolerance(self):
        self.rack.eventually(self.make_round)

    def wait_for_health(self):
        def is_healthy():
            problems = self.make_round()
            assert not problems, problems

        self.rack.eventually(is_healthy)

    def wait_for_error(self, codes):
        def is_named():
            problems = self.status()["problems"]
            is_error = any(problem["severity"] == "error" and problem["code"] in codes for problem in problems)
            assert is_error, f"the status has none of {codes}: {problems}"

        self.rack.eventually(is_named)

    def tighten_disks(self):
        """Fills the disks until the status objects, and enlarges them until it tolerates a failure again."""
        self.disks.overfill()
        self.rack.eventually(self.disks.assert_reported)
        self.wait_for_error({"no_room_for_loss"})
        self.wait_for_tolerance()

    def wait_for_end_of(self, code):
        def has_ended():
            problems = self.status()["problems"]
            assert all(problem["code"] != code for problem in problems), problems

        self.rack.eventually(has_ended)

    def make_round(self):
        """Reads the status and follows its advice. Returns its problems, if a machine can fail."""
        status = self.status()
        for problem in status["problems"]:
            if problem["severity"] != "error":
                continue
            if problem["code"] in FULL_DISK:
                self.free_space(problem)
            if problem["code"] == "node_unreachable":
                self.replace(problem)
            if problem["code"] == "unknown_repositories":
                self.delete_repository(problem, status)
        errors = {problem["code"] for problem in status["problems"] if problem["severity"] == "error"}
        if all(problem["code"] != "mirrors_missing" for problem in status["problems"]):
            self.mirrored_at = time.monotonic()
        elif time.monotonic() > self.mirrored_at + MIRROR_PATIENCE:
            errors.add("mirrors_missing")
        self.enlarge_disks(errors)
        assert status["failureTolerance"] >= 1, f"the failure tolerance is 0: {status['problems']}"
        return status["problems"]

    def free_space(self, problem):
        require(re.search("free (some )?space", problem["action"]), f"wrong advice: {problem}")
        for machine in self.rack.machines:
            if machine.path(FILLER).exists():
                self.repair("full disk", machine, f"rm {FILLER}")

    def enlarge_disks(self, errors):
        """Adds a little space if the status asks for room, unless a failure explains that."""
        if errors & (FULL_DISK | {"node_unreachable"}) or time.monotonic() < self.enlarged_at + ENLARGEMENT_INTERVAL:
            return
        if "no_room_for_loss" in errors:
            machines = self.rack.machines
        elif "mirrors_missing" in errors:
            machines = [machine for machine in self.rack.machines if self.disks.spare(machine) < ROOM_FOR_MIRROR]
        else:
            return
        for machine in machines:
            self.repairs.append((self.rack.day, "small disk", f"add {ENLARGEMENT // MIB} MiB to {machine.name}"))
            self.disks.resize(machine, -ENLARGEMENT)
            self.enlarged_at = time.monotonic()

    def replace(self, problem):
        if not self.dead:
            return
        dead = self.dead.pop()
        command = f"regent cluster add --replace {dead.name}"
        require(f"`{command}`" in problem["action"], f"wrong advice: {problem}")
        successor = self.rack.add_machine()
        self.disks.copy_size(dead, successor)
        output = self.repair("dead machine", self.rack.reachable()[0], command)
        [join] = join_commands(output)
        self.repair("dead machine", successor, join.replace("TOKEN", output.split()[0]))
        self.rack.machines[self.rack.machines.index(dead)] = successor
        self.services.install(successor)

    def delete_repository(self, problem, status):
        """Deletes what the former cluster was writing or deleting when it stopped.

        Later visits show that no home needs it.
        """
        require(status.get("formerClusterIds"), f"unknown repositories without a restore: {problem}")
        [name] = [member["name"] for member in status["members"] if problem["subject"] == f"node/{member['id']}"]
        machine = self.rack.named(name)
        path = "/".join(re.search(r"the store (\S+) .*? such as ([\w-]+)", problem["message"]).groups())
        if machine.path(path).exists():
            self.repair("restore", machine, f"rm -r {path}")

    def return_home(self, user):
        """Assigns a home that is newer than the backup and had no save, as docs/operate/recovery.md says."""
        homes = self.rack.query(f"regent home list --user {user.name}")
        if any(home["name"] == user.home.name for home in homes):
            return
        assert not user.home.snapshot_steps, f"lost files: the restore has not found the saved home {user.home.name}"

        prefix = f"home/{user.name}/"
        problems = self.status()["problems"]
        unknown = [
            one["subject"] for one in problems if one["code"] == "home_unknown" and one["subject"].startswith(prefix)
        ]
        assert len(unknown) == 1, f"the status must name one unknown home of {user.name}: {problems}"
        name = unknown[0].removeprefix(prefix)
        command = f"regent home assign {name} --user {user.name} --to {user.name} --as {user.home.name}"
        self.repair("restore", self.rack.reachable()[0], command)

    def repair(self, cause, machine, command):
        """Runs a command that must work at the first attempt, and returns all that it prints."""
        self.repairs.append((self.rack.day, cause, re.sub(r"join \S+", "join TOKEN", command)))
        result = machine.attempt(command)
        output = result.stdout + result.stderr
        require(result.returncode == 0, f"failed repair: {machine.name}$ {command}\n{output}")
        return output
