"""Checks of the differences that next.patch makes. They do nothing if the new program is a real version."""

import os

from machines import eventually

IS_PATCHED = "REGENT_TEST_NEXT_IS_PATCHED" in os.environ
# The patched program sets its new field for this user at any feature level.
CREATE_USER_WITH_NEW_FIELD = "regent user create needs-next-level --password-file - <<< 'a password for the tests'"


def assert_rules_of_leader(leader, load):
    """Checks quota, placement and texts through each node. They must be those of the leader, not of that node."""
    if not IS_PATCHED:
        return
    is_new = leader.attempt("cmp /usr/bin/regent /opt/new").returncode == 0
    user = f"probe-{leader.name}"
    leader.run(f"regent user create {user} --sessions 1 --password-file -", "a password for the tests")
    create = f"regent session create sleep --user {user}"

    sessions = {agent["agentId"]: agent["allocated"]["sessions"] for agent in load.read(leader, "agents")[0]["agents"]}
    assert min(sessions.values()) < max(sessions.values()), sessions
    chosen = leader.json(f"{create} --wait")["agentId"]
    assert sessions[chosen] == (max if is_new else min)(sessions.values()), (chosen, sessions)

    if is_new:
        leader.run(create)
    for machine in load.machines:
        machine.fails(create, "its patched sessions: " if is_new else "its sessions: ")

    leader.run(f"regent user delete {user}")

    def has_no_probes():
        agents = load.read(leader, "agents")[0]["agents"]
        assert {agent["agentId"]: agent["allocated"]["sessions"] for agent in agents} == sessions

    eventually(has_no_probes)


def assert_new_field_is_refused(machine):
    """Checks a mixed cluster with a new leader. The old nodes could not decode the field."""
    if IS_PATCHED:
        machine.fails(CREATE_USER_WITH_NEW_FIELD, "upgrade all nodes first")
        assert "needs-next-level" not in machine.run("regent user list")


def assert_new_field_is_stored(machine):
    if IS_PATCHED:
        machine.run(CREATE_USER_WITH_NEW_FIELD)
