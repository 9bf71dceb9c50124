"""The machines of the year, with one calendar for all."""

import json
import shutil
import subprocess
import threading
import time
from pathlib import Path

import machines.machine
from disks import DISK_SIZE
from machines import DAY
from machines.network import Network

# Limit of each wait, in seconds. Sessions leave a lost machine after 90 s.
PATIENCE = 300


class Violation(Exception):
    """A broken promise. Unlike a failed assertion, it is never retried."""


def require(condition, message):
    if not condition:
        raise Violation(message)


class Rack(Network):
    """Users and checkers run outside of the machines."""

    def __init__(self, regent, folder, fault):
        super().__init__(shutil.copy(regent, folder / "regent"), folder)
        machines.machine.DISK_SIZE = DISK_SIZE
        self.fault = fault
        # The members of the cluster.
        self.machines = []
        self.day = 0
        self.failure = None
        shutil.copytree(Path(__file__).with_name("programs"), self.shared, dirs_exist_ok=True)

    def add_machine(self):
        machine = self.boot()
        machine.use_fake_clock()
        machine.set_clock(self.day * DAY)
        machine.add_service_variables("REGENT_TEST_TIME_LAPSE=1")
        if self.fault:
            machine.add_service_variables(f"REGENT_TEST_FAULT={self.fault}")
        return machine

    def advance(self, days):
        """Sets all wall clocks forward, and so the time of the log. Leases and save intervals take real time."""
        self.day += days
        for machine in self.machines:
            machine.set_clock(self.day * DAY)

    def named(self, name):
        return next(machine for machine in self.machines if machine.name == name)

    def reachable(self):
        machines = [machine for machine in self.machines if machine.is_connected]
        assert machines, "all machines are off"
        return machines

    def admin(self, command, stdin=""):
        """Runs a command as root on the first machine where it succeeds, and returns its output."""
        *others, last = self.reachable()
        for machine in others:
            result = machine.attempt(command, stdin)
            if result.returncode == 0:
                return result.stdout.strip()
        return last.run(command, stdin)

    def query(self, command):
        return json.loads(self.eventually(self.admin, f"{command} -o json"))

    def eventually(self, check, *arguments):
        """Repeats a function until its assertions hold. Ends at once if another thread has failed."""
        deadline = time.monotonic() + PATIENCE
        while not self.failure:
            try:
                return check(*arguments)
            except (AssertionError, subprocess.TimeoutExpired) as error:
                require(time.monotonic() < deadline, f"no progress for {PATIENCE} s: {error}")
            time.sleep(1)
        raise self.failure

    def spawn(self, function, *arguments):
        """Starts a thread whose failure ends the year."""

        def run():
            try:
                function(*arguments)
            except Exception as error:
                self.failure = self.failure or error

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def say(self, text):
        print(f"{time.strftime('%X')} day {self.day}: {text}")
