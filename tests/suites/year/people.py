"""Thirty users, and the checker of their files.

A visit first compares the whole home with the steps that were acknowledged, and then adds a step. Steps may be
missing only after the machine of the home was lost, and only if no save was due.
"""

import json
import random
import re
import subprocess
import time

from machines.machine import clock_variables
from programs.work import KEPT_NOTES, content, digest
from rack import require

USERS = 30
# These users stay all year, keep their large homes and come every week.
REGULARS = 3
OCCASIONAL_VISITS = 5
PASSWORD = "a password for the tests"
# A lost machine costs at most three save intervals.
LOSS_WINDOW = 3 * 300
# The settings of the shipped templates, with less memory.
TEMPLATE = {
    "metadata": {"name": "work"},
    "spec": {
        "command": ["sleep", "infinity"],
        "defaultResources": {"cpu": "1", "cpuRequest": "100m", "memory": "256Mi", "disk": "1Gi"},
        "persistentHome": True,
        "onHostLost": "restore",
        "idleTimeout": "1h",
        "stopAfter": "12h",
    },
}


class People:
    def __init__(self, rack, seed):
        self.rack = rack
        self.random = random.Random(f"people {seed}")
        self.hired = 0
        self.visits = 0
        rack.admin("regent template apply -f -", json.dumps(TEMPLATE))
        self.users = [self.hire() for _ in range(USERS)]

    def hire(self):
        self.hired += 1
        name = f"user{self.hired}"
        home = f"large-{name}" if self.hired <= REGULARS else f"{name}-{self.rack.day}"
        return User(self.rack, name, Home(home), self.random.random())

    def turn_over(self):
        """Ends the two oldest homes. One owner leaves the team, and one begins a new project."""
        leaving = self.users.pop(REGULARS)
        self.rack.admin(f"regent user delete {leaving.name}")
        staying = self.users.pop(REGULARS)
        self.rack.eventually(staying.delete_home)
        self.users += [staying, self.hire()]

    def choose_visitors(self):
        return self.users[:REGULARS] + self.random.sample(self.users[REGULARS:], OCCASIONAL_VISITS)

    def work(self, visitors):
        for user in visitors:
            user.visit()
            self.visits += 1

    def allow_loss(self, machine):
        """Lets the homes of a lost machine return to their last due saves. Returns those that have no save yet."""
        saved_at = {
            home["name"]: home["savedAt"] for home in self.rack.query(f"regent home list --agent {machine.name}")
        }
        homes = [user.home for user in self.users if user.home.name in saved_at]
        for home in homes:
            home.lost_at = time.monotonic()
        return [home for home in homes if not saved_at[home.name]]

    def replace_destroyed_homes(self):
        for user in self.users:
            if user.home.is_destroyed:
                self.rack.eventually(user.replace_destroyed_home)


class Home:
    """The expected content of a home."""

    def __init__(self, name):
        self.name = name
        # The time at which each acknowledged step had begun.
        self.steps = []
        self.snapshot_steps = 0
        self.lost_at = None
        self.is_destroyed = False

    def required_steps(self):
        if self.lost_at is None or not self.steps or self.lost_at < self.steps[-1]:
            return len(self.steps)
        due = sum(began < self.lost_at - LOSS_WINDOW for began in self.steps)
        return max(due, self.snapshot_steps)

    def check(self, found):
        required = self.required_steps()
        # The step after the acknowledged ones may have been interrupted.
        possible = len(self.steps) + 1
        for part in "commits", "rows", "log":
            expected = [digest(content(self.name, part, step)) for step in range(possible)]
            count = len(found[part])
            require(found[part] == expected[:count], f"lost files: home {self.name} has wrong {part}")
            require(count >= required, f"lost files: the {part} of home {self.name} have {count} of {required} steps")
        if required or found["archive"]:
            expected = digest(content(self.name, "archive", 0))
            require(found["archive"] == expected, f"lost files: home {self.name} has a wrong archive, or none")
        for step, found_digest in found["notes"].items():
            self.check_note(step, found_digest)
        notes = {int(step) for step in found["notes"]}
        newest = max([required - 1, *notes])
        kept = set(range(max(0, newest + 1 - KEPT_NOTES), newest + 1))
        require(kept <= notes, f"lost files: home {self.name} lacks the notes {kept - notes}")

    def check_note(self, step, found):
        require(
            found == digest(content(self.name, "notes", step)), f"lost files: note {step} of home {self.name} is wrong"
        )


class User:
    def __init__(self, rack, name, home, seed):
        self.rack = rack
        self.name = name
        self.random = random.Random(seed)
        self.home = home
        self.folder = rack.folder / "laptops" / name
        self.folder.mkdir(parents=True)
        rack.admin(f"regent user create {name} --password-file -", PASSWORD)

    def visit(self):
        extra = self.random.choice([self.take_snapshot, self.fetch_deleted_note, self.fetch_from_history])
        leave = self.random.choice([self.hibernate, self.hibernate, self.delete_session, None])
        for action in self.work, extra, leave:
            if action:
                self.rack.eventually(self.attempt, action)

    def attempt(self, action):
        if self.home.is_destroyed:
            return
        try:
            action()
        except AssertionError as error:
            if f"{self.name} is lost" in str(error):
                self.check_home()
            raise

    def work(self):
        self.check_home()
        began = time.monotonic()
        self.execute(f"advance {self.home.name} {len(self.home.steps) + 1}")
        self.home.steps.append(began)

    def check_home(self):
        self.log_in()
        self.regent(f"session create work --name {self.name} --home {self.home.name} --queue")
        # This wakes the session, and waits for it.
        self.home.check(json.loads(self.execute("read")))

    def execute(self, arguments):
        return self.regent(f"session exec {self.name} -- /usr/bin/python3 -IS /opt/work.py {arguments}")

    def take_snapshot(self):
        steps = len(self.home.steps)
        history = self.history()
        if f"step-{steps}" not in history:
            self.regent(f"home snapshot {self.home.name} step-{steps}")
        # After a loss, the snapshot may have earlier files.
        if self.home.required_steps() == steps:
            self.home.snapshot_steps = steps
        for name in history:
            if name.startswith("step-") and name != f"step-{self.home.snapshot_steps}":
                self.regent(f"home delete {self.home.name}@{name}")

    def check_snapshot(self):
        if self.home.snapshot_steps:
            self.log_in()
            name = f"step-{self.home.snapshot_steps}"
            require(name in self.history(), f"lost files: home {self.home.name} lacks its snapshot {name}")

    def fetch_deleted_note(self):
        steps = self.home.snapshot_steps
        if steps:
            self.fetch(f"step-{steps}", f"notes/{steps - 1}")
            self.home.check_note(steps - 1, digest((self.folder / "fetched").read_bytes()))

    def fetch_from_history(self):
        """Reads the oldest save that the history offers."""
        for save in self.history()[-1:]:
            self.fetch(save, ".")
            for note in self.folder.glob("fetched/notes/*"):
                self.home.check_note(note.name, digest(note.read_bytes()))

    def fetch(self, save, path):
        subprocess.run(["rm", "-rf", self.folder / "fetched"], check=True)
        self.regent(f"home cp {self.home.name}@{save}:{path} {self.folder}/fetched")

    def history(self):
        return [save["name"] for save in json.loads(self.regent(f"home history {self.home.name} -o json"))]

    def hibernate(self):
        self.regent(f"session hibernate {self.name} --wait")

    def delete_session(self):
        if self.name in self.regent("session list -o name").split():
            self.regent(f"session delete {self.name} --wait")

    def delete_home(self):
        self.log_in()
        self.delete_session()
        if self.home.steps:
            self.regent(f"home delete {self.home.name}")
        self.home = Home(f"{self.name}-{self.rack.day}")

    def replace_destroyed_home(self):
        """Follows the advice for a home whose machine has died before the first save."""
        require(self.home.required_steps() == 0, f"lost files: home {self.home.name} was never saved")
        self.log_in()
        problems = json.loads(self.regent("cluster status -o json"))["problems"]
        advice = [problem["message"] for problem in problems if f"home delete {self.home.name} " in problem["message"]]
        assert advice, problems
        for command in re.findall(r"`regent (.*?)`", advice[0]):
            self.regent(command)
        self.home = Home(f"{self.home.name}-new")

    def log_in(self):
        urls = ",".join(machine.url for machine in self.rack.machines)
        self.regent(f"login {self.name} --url {urls} --ca-file {self.rack.shared}/ca.pem --password-file -")

    def regent(self, arguments):
        """Runs a command on the laptop of the user, with her password as its input."""
        environment = [f"HOME={self.folder}", *clock_variables(self.rack.machines[0].clock)]
        command = ["env", "-i", *environment, self.rack.regent, *arguments.split()]
        result = subprocess.run(command, input=PASSWORD, capture_output=True, text=True, timeout=60)
        line = f"{self.name}$ regent {arguments}\n{result.stderr}"
        with open(self.rack.folder / "users.log", "a") as log:
            log.write(f"{time.strftime('%X')} {line}")
        assert result.returncode == 0, line
        return result.stdout
