"""A CI user rolls a version out to a fleet, five agents at a time, while her process and the nodes are killed.

The agents are instances of the shipped unit of `agent serve`. The test holds their actions at chosen counts, so each fault meets a
rollout that is under way.
"""

import json
import os

import diary
from machines import eventually
from machines.cluster import assert_healthy, create_cluster, wait_for

AGENTS = int(os.environ.get("REGENT_TEST_AGENTS", 200))
PARALLEL = 5
# Agents that start at the same time.
BATCH = 20
# The faults cost two of the default three attempts, and a busy machine can cost further leases.
MAX_ATTEMPTS = 100
NO_LIMIT = 1_000_000
# Has the label of the fleet, and does not list the CI user.
STRANGER = "web-of-another-team"


def rollout_survives_its_sender_and_all_nodes(network):
    assert AGENTS >= 4 * PARALLEL, "a smaller fleet would complete before the last fault"
    nodes = create_cluster(network)
    ci = Sender(network.laptop, nodes)
    fleet = Fleet(network.boot(), nodes[0])
    assert sorted(ci.regent("agent list --label role=web -o name").split()) == fleet.names

    survive_faults(ci, fleet, nodes)
    halt_and_retry(ci, fleet)

    ci.laptop.fails(ci.command(f"command send {STRANGER} deploy --payload 2"))
    ci.laptop.fails(ci.command("command send --label team=another deploy --payload 2"), "no agent")
    assert nodes[0].json(f"regent command list --agent {STRANGER}") == []
    runs = diary.read(fleet.machine)
    assert {run.agent for run in runs} == set(fleet.names)
    assert diary.most_at_once(runs) == PARALLEL, diary.most_at_once(runs)
    eventually(assert_healthy, *nodes)
    print(f"{AGENTS} agents, {len(runs)} runs, at most {PARALLEL} at once")


def survive_faults(ci, fleet, nodes):
    step = AGENTS // 5
    fleet.publish(2)
    fleet.allow(step)
    sender = ci.laptop.run(f"{ci.command(send(2))} > sender.log 2>&1 & echo $!")
    eventually(fleet.assert_held)
    ci.laptop.run(f"kill -9 {sender}")

    fleet.allow(2 * step)
    eventually(fleet.assert_held)
    status = nodes[0].json("regent cluster status")
    [url] = [member["http"] for member in status["members"] if member["id"] == status["leader"]]
    [leader] = [node for node in nodes if node.url == url]
    # The leader dies while results arrive.
    fleet.allow(3 * step)
    leader.power_off()
    eventually(fleet.assert_held)

    for node in nodes:
        if node is not leader:
            node.power_off()
    eventually(fleet.assert_no_action_runs)
    for node in nodes:
        node.power_on()
    eventually(fleet.assert_held)
    fleet.allow(NO_LIMIT)

    # The job of the CI system runs again, and finds its rollout.
    eventually(ci.rollout, "v2")
    ci.regent(send(2))
    assert_completed(ci, fleet, 2)
    assert any(run.attempt > 1 for run in diary.read(fleet.machine)), "the outage has interrupted no action"


def halt_and_retry(ci, fleet):
    ci.laptop.fails(ci.command(send(3)), "halted", "there is no release 3")
    rollout = ci.rollout("v3")
    counts = rollout["counts"]
    assert (rollout["status"], counts["failed"], counts["waiting"]) == ("halted", PARALLEL, AGENTS - PARALLEL), rollout
    assert len({run.agent for run in diary.read(fleet.machine) if run.version == 3}) == PARALLEL

    fleet.publish(3)
    ci.regent("command retry --rollout v3 --wait")
    assert_completed(ci, fleet, 3)


def send(version):
    selection = f"--label role=web --rollout v{version} --max-parallel {PARALLEL}"
    return f"command send deploy --payload {version} {selection} --max-attempts {MAX_ATTEMPTS} --wait"


def assert_completed(ci, fleet, version):
    rollout = ci.rollout(f"v{version}")
    assert (rollout["status"], rollout["counts"]["total"]) == ("completed", AGENTS), rollout
    rows = ci.api(f"rollouts/v{version}/agents?limit=1000")["agents"]
    assert [row["result"] for row in rows] == [f"{name} has {version} from ci" for name in fleet.names], rows
    runs = [run for run in diary.read(fleet.machine) if run.version == version and run.last_word == "completed"]
    assert {run.agent for run in runs} == set(fleet.names)
    first_attempts = [run.agent for run in runs if run.attempt == 1]
    assert len(first_attempts) == len(set(first_attempts)), "an agent has completed one attempt twice"


class Sender:
    """The user `ci`, who has the role `user` and no password."""

    def __init__(self, laptop, nodes):
        self.laptop = laptop
        self.urls = [node.url for node in nodes]
        user = nodes[0].json("regent user create ci --no-password")
        assert user["role"] == "user", user
        self.token = nodes[0].run("regent token create --user ci")
        laptop.write("ca.pem", nodes[0].run("regent cluster ca"))

    def command(self, arguments):
        return f"REGENT_URL={','.join(self.urls)} REGENT_CA_FILE=ca.pem REGENT_TOKEN={self.token} regent {arguments}"

    def regent(self, arguments):
        return self.laptop.run(self.command(arguments))

    def rollout(self, name):
        return json.loads(self.regent(f"command get --rollout {name} -o json"))

    def api(self, path):
        curl = f"curl -sS --fail-with-body --cacert ca.pem -H 'Authorization: Bearer {self.token}'"
        return json.loads(self.laptop.run(f"{curl} '{self.urls[0]}/api/v1/{path}'"))


class Fleet:
    """All agents, on one machine."""

    def __init__(self, machine, node):
        self.machine = machine
        self.node = node
        self.names = sorted(f"web-{number}" for number in range(AGENTS))
        self.limit = 0
        machine.run("mkdir -p releases /etc/regent-serve/actions; touch diary")
        machine.run("install /dev/stdin /etc/regent-serve/actions/deploy", diary.ACTION)
        self._enrol([STRANGER], "--label team=another")
        self._enrol(self.names, "--sender ci")

    def _enrol(self, names, flags):
        token = self.node.run(f"regent token create --join 'agent:web-*' --uses {len(names)} --label role=web {flags}")
        self.machine.run("install -m 600 /dev/stdin /etc/regent-serve/join-token", token)
        for first in range(0, len(names), BATCH):
            batch = names[first : first + BATCH]
            self.machine.run("systemctl start " + " ".join(f"regent-serve@{name}" for name in batch))
            wait_for(self.node, "regent agent list", f"{json.dumps(batch)} - map(select(.token).agentId) == []")

    def publish(self, version):
        self.machine.run(f"touch releases/{version}")

    def allow(self, limit):
        """Holds all actions once this many have completed."""
        self.limit = limit
        self.machine.run(f"echo {limit} > limit.new; mv limit.new limit")

    def assert_held(self):
        """Checks that the limit is reached, and that each place has an action that waits."""
        runs, living = diary.read(self.machine), self._processes()
        completed = [run.agent for run in runs if run.last_word == "completed"]
        held = [run for run in runs if run.last_word == "waits" and run.pid in living]
        assert len(completed) >= self.limit, completed
        assert 0 < len(held) == min(PARALLEL, AGENTS - len(set(completed))), held

    def assert_no_action_runs(self):
        unfinished = {run.pid for run in diary.read(self.machine) if run.last_word in ("began", "waits")}
        assert not unfinished & self._processes()

    def _processes(self):
        return set(map(int, self.machine.run("pgrep -x deploy || true").split()))
