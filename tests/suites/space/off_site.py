"""Follows "Survive the loss of all machines" in docs/operate/backup.md, while people work."""

import re

from homes import MIB, create_homes, start_cluster
from machines import PROJECT, eventually
from machines.cluster import assert_healthy, join_commands
from machines.machine import STORE
from stores import Folder, assert_cheap, folders, holders, verify

BACKUP = "/var/lib/regent-backups/manual.backup"
HOME_MEBIBYTES = 9


def copies_made_during_work_restore_each_home(network):
    """Regression: one save between the copies of two stores left half of the sessions `lost`."""
    guide = (PROJECT / "docs/operate/backup.md").read_text()
    pack, unpack = re.findall(r"^    (tar .*copy\.tar.*)", guide, re.MULTILINE)
    nodes = start_cluster([network.boot() for _ in range(3)])
    homes = create_homes(nodes, 6, HOME_MEBIBYTES)
    key = nodes[0].run("regent cluster recovery-key")

    # The store with the fewest homes is copied last. It has the newest manifests, but not the files of at least two homes.
    stored = {node: [home for home in homes if holders([Folder(node)], home.repository())] for node in nodes}
    nodes.sort(key=lambda node: -len(stored[node]))
    homes.sort(key=lambda home: home in stored[nodes[-1]])
    nodes[0].run(f"regent cluster backup {BACKUP}; chown regent: {BACKUP}")

    # Between two copies, half of the homes fork, and the others continue their repository.
    newest_whole = {}
    for index, node in enumerate(nodes):
        for number, home in enumerate(homes if index else []):
            if (index + number) % 2:
                home.fork()
            else:
                home.write_note()
                home.snapshot()
        eventually(assert_healthy, *nodes)
        for home in stored[node]:
            read_store = f"regent cluster read-store {STORE} --recovery-key-file -"
            eventually(node.run, f"{read_store} | grep {home.key()['save'][:8]}", key)
            newest_whole[home] = home.history()[0], dict(home.snapshots), home.states[-1]
        node.run(f"{pack}; mv copy.tar /opt/{node.name}.tar")

    complete = stored[nodes[-1]]
    restore(network, nodes, unpack, key)
    for home in homes:
        save, home.snapshots, state = newest_whole[home]
        home.states.append(state)
        eventually(home.assert_runs)
        home.assert_files()
        reason = home.session()["reason"]
        print(f"{home.name}: {reason}")
        assert f"from the save of {save['createdAt']}" in reason, f"{home.name} has {save}, but says: {reason}"
        assert home in complete or "no store has all files of a later one" in reason, reason
        # Regent drops automatic saves that no archive has. It only marks such snapshots.
        for later in home.history():
            if later["atRisk"]:
                assert later["name"].startswith("state") and later["name"] not in home.snapshots, later
                home.client.run(f"regent home delete {home.name}@{later['name']}")

    for home in homes:
        home.write_note()
        repository = home.repository(home.snapshot("restored"))
        cost = eventually(assert_cheap, folders(nodes), repository, HOME_MEBIBYTES * MIB)
        print(f"the first save of {home.name} takes {cost} bytes")
    eventually(assert_healthy, *nodes)
    verify(folders(nodes), homes)


def restore(network, nodes, unpack, key):
    """Replaces all machines in `nodes` by new ones that have only the archives."""
    old = list(nodes)
    for node in old:
        node.destroy()
    nodes[:] = first, *others = [network.boot(node.host) for node in old]
    for dead, node in zip(old, nodes, strict=True):
        node.run(f"mv /opt/{dead.name}.tar copy.tar; {unpack}")
    init = f"regent init --restore {BACKUP} --recovery-key-file recovery.key --old-cluster-is-dead"
    joins = join_commands(first.run(f"umask 077; cat > recovery.key; {init}", key))
    for node, join in zip(others, joins, strict=True):
        node.run(join)
    first.run("regent cluster confirm-accounts")
    for dead in old:
        first.run(f"regent agent lost {dead.name}")
    for dead in old:
        eventually(first.run, f"regent agent delete {dead.name}")
