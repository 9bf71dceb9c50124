"""The suite `upgrade`. Usage, as root: REGENT_TEST_NEXT_BINARY=NEW run.py OLD [CASE...]

The old program sets up three machines. After each step, writes succeed through all nodes, no acknowledged write is lost,
the tables of the nodes are equal, and both command lines work. If the new program comes from next.patch, the suite also
checks that the rules of the current leader apply.
"""

import os
import shutil
import sys
from contextlib import closing
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import patched
from load import Load
from machines import cases, eventually
from machines.cluster import assert_healthy, create_cluster, wait_for


def rolling_steps_cost_no_lease_and_no_session(network):
    first, second, third = machines = set_up(network)
    with closing(Load(machines)) as load:
        # The feature level cannot rise while one node has the old version.
        for machine in first, second:
            switch(machine, "new", load)
        for leader in third, second, first:
            lead(leader, load)
        patched.assert_new_field_is_refused(first)
        for machine in second, first:
            switch(machine, "old", load)
        for machine in third, second, first:
            switch(machine, "new", load)
        finish(machines, load)
        load.assert_nothing_was_interrupted()


def new_version_starts_on_the_logs_of_killed_nodes(network):
    machines = set_up(network)
    with closing(Load(machines)) as load:
        load.check()
        for machine in machines:
            install(machine, "new")
        # Stopped first, so that no node sees the end of another one.
        for signal in "STOP", "KILL":
            for machine in machines:
                machine.run(f"systemctl kill --kill-whom main --signal {signal} regent")
        load.check()
        finish(machines, load)


def set_up(network):
    shutil.copy(network.regent, network.shared / "old")
    shutil.copy(os.environ["REGENT_TEST_NEXT_BINARY"], network.shared / "new")
    return create_cluster(network)


def install(machine, version):
    machine.run(f"install /opt/{version} /usr/bin/regent.new; mv /usr/bin/regent.new /usr/bin/regent")


def switch(machine, version, load):
    """Replaces the node and the agent of a machine, as docs/operate/upgrade.md says."""
    install(machine, version)
    # Until its restart, the agent starts sessions with the shim of the other version.
    load.start_session(machine)
    machine.run("systemctl restart regent regent-agent@one")
    load.check()


def lead(machine, load):
    status = machine.json("regent cluster status")
    if status["leader"] != status["node"]:
        machine.run(f"regent cluster transfer --to {status['node']}")
    wait_for(machine, "regent cluster status", ".leader == .node")
    patched.assert_rules_of_leader(machine, load)
    load.check()


def finish(machines, load):
    """Checks a cluster whose nodes all have the new version."""
    first, second, _ = machines
    level = supported_level(first)
    for machine in machines:
        wait_for(machine, "regent cluster status", f".featureLevel == {level}")
    patched.assert_new_field_is_stored(first)
    load.wait_for_comparison_of_tables()
    if load.first_level < level:
        install(second, "old")
        second.run("systemctl restart --no-block regent")
        eventually(second.run, f"journalctl -u regent | grep 'the cluster is at feature level {level}'")
        install(second, "new")
        second.run("systemctl reset-failed regent; systemctl restart regent")
    load.check()
    eventually(assert_healthy, *machines)


def supported_level(machine):
    return int(machine.run(f"curl --silent --fail --cacert /opt/ca.pem {machine.url}/version | jq .featureLevel"))


cases.main(rolling_steps_cost_no_lease_and_no_session, new_version_starts_on_the_logs_of_killed_nodes)
