"""The promise of docs/operate/stores.md: any one machine can be lost while the status says so."""

import shutil

from homes import assert_all_run, create_homes, verify
from machines import eventually, shell
from machines.cluster import RESTORE, assert_healthy, create_cluster, join_command, replace, wait_for
from machines.machine import STORE

REPOSITORIES = f"{STORE}/*-*-*"
COUNT_FILES = f"find {STORE} -ignore_readdir_race -mindepth 2 -type f | wc -l"


def homes_outlive_each_machine(network):
    """Regression: a drain put homes on the machine of their only save, and each loss took a third of the snapshots."""
    nodes = create_cluster(network)
    homes = create_homes(nodes, 12)
    for index, node in enumerate(nodes):
        node.run(f"regent agent drain {node.name} --wait")
        node.power_off()
        power_on(node, nodes[index - 1])
        node.run(f"regent agent uncordon {node.name}")
        eventually(assert_healthy, *nodes)

    # Only the stores have a home in the trash.
    nodes[0].run("regent session delete home0 --wait; regent home snapshot home0 ended")
    eventually(assert_healthy, *nodes)
    nodes[0].run("regent home delete home0")

    for dead in list(nodes):
        nodes.remove(dead)
        dead.destroy()
        wait_for(nodes[0], "regent cluster status", ".failureTolerance == 0")
        nodes.append(replace(dead, nodes[0], dead.host))
        eventually(assert_all_run, nodes[0])
        eventually(assert_healthy, *nodes)
    nodes[0].run("regent home undelete home0")
    homes[0].start(nodes[0])
    verify(nodes, homes)


def damage_is_repaired_before_a_node_leaves(network):
    """Regression: the removal of a healthy node lost its snapshots. One flipped bit made a home unrestorable."""
    nodes = create_cluster(network)
    homes = create_homes(nodes, 3)
    *others, damaged = sorted(nodes, key=count_files)
    damage(damaged, "config")
    for home in homes:
        home.assert_first_snapshot(nodes[0])
    eventually(assert_healthy, *nodes)

    # A store that has lost files under its running node must not count after catching up with the next save.
    damaged.run(f"rm -r {REPOSITORIES}/lists")
    for home in homes:
        home.run(nodes[0], "touch xaa")
        home.snapshot(nodes[0], "third")
    eventually(assert_healthy, *nodes)
    damaged.run(f"for one in {REPOSITORIES}/; do cd $one; sha256sum --check lists/*; done")

    # No job reads these files, so only the checks of the removals can find the damage.
    damage(damaged, "data/*/*")
    for node in others:
        node.run("regent leave")
        wait_for(damaged, "regent cluster status", ".members | length == 2")
        nodes.remove(node)
        node.destroy()
        successor = network.boot(node.host)
        successor.run(join_command(damaged))
        nodes.append(successor)
        eventually(assert_healthy, *nodes)
    verify(nodes, homes)


def repair_survives_old_disks_full_stores_and_power_cuts(network):
    nodes = create_cluster(network, store_size="250M")
    homes = create_homes(nodes, 3)
    *others, stale = sorted(nodes, key=count_files)
    client = others[0]
    store = stale.path(STORE)
    # The sessions do not sync their files.
    stale.sync()
    stale.power_off()
    shell(f"cp -a {store} {network.folder}/old")
    power_on(stale, client)
    eventually(assert_all_run, client)
    for home in homes:
        home.change(client, "head -c 12M /dev/urandom > large; sync large .")
        home.snapshot(client, "large")
    eventually(assert_healthy, *nodes)

    # One store returns with its old files. All are full, so it cannot catch up.
    for node in others:
        fill_store(node)
    stale.power_off()
    shell(f"find {store} -mindepth 1 -delete; cp -aT {network.folder}/old {store}")
    fill_store(stale)
    power_on(stale, client)
    status = wait_for(client, "regent cluster status", '[.problems | tostring | scan("is full")] | length == 3')
    assert status["failureTolerance"] == 0, status

    # The power fails as soon as the repair has begun.
    before = count_files(stale)
    stale.run(f"rm {STORE}/filler; until (($({COUNT_FILES}) > {before})); do sleep 0.02; done")
    stale.power_off()
    power_on(stale, client)
    for node in nodes:
        node.run(f"rm -f {STORE}/filler")
    eventually(assert_healthy, *nodes)
    verify(nodes, homes)


def restore_waits_for_the_store_with_the_last_saves(network):
    """Regression: a restored cluster ignored the later saves, and then deleted them."""
    old = m1, m2, m3 = create_cluster(network)
    homes = create_homes(old, 3)
    backup = m1.run("regent cluster backup - | base64")
    key = m1.run("regent cluster recovery-key")

    # Two stores become read-only, so only the third gets the last saves and their manifests.
    for node in m1, m2:
        node.run(f"find {STORE} -type d | xargs chmod a-w")
    for home in homes:
        home.change(m1, "echo tuesday > late")
        eventually(home.snapshot, m1, "late")
    read_store = f"regent cluster read-store {STORE} --recovery-key-file -"
    eventually(m3.run, f"{read_store} | grep -c ' late ' | grep -x {len(homes)}", key)

    # Only the stores survive.
    for node in old:
        node.power_off()
    new = first, second, third = [network.boot(node.host) for node in old]
    for dead, successor in zip(old, new, strict=True):
        shell(f"cp -a {dead.path(STORE)} {successor.path(STORE)}; chmod -R u+w {successor.path(STORE)}")

    first.run("base64 -d > backup", backup)
    first.run(f"umask 077; cat > recovery.key; {RESTORE}", key)
    second.run(join_command(first))
    for node in old:
        first.run(f"regent agent delete {node.name} --force")
    wait_for(first, "regent cluster status", ".awaitedStores | length == 1")
    for home in homes:
        wait_for(first, f"regent session get {home.name}", '.reason | contains("waits for stores")')
    third.run(join_command(first))
    verify(new, homes)


def power_on(machine, client):
    """Starts a machine, and waits for a new connection of its agent."""
    get_agent = f"regent agent get {machine.name}"
    epoch = eventually(client.json, get_agent).get("epoch") or 0
    machine.power_on()
    wait_for(machine, get_agent, f".epoch > {epoch}")


def damage(node, files):
    node.run(f"for file in {REPOSITORIES}/{files}; do printf damage | dd of=$file bs=1 seek=20 conv=notrunc; done")


def fill_store(node):
    store = node.path(STORE)
    shell(f"fallocate --length {shutil.disk_usage(store).free - 10_000_000} {store}/filler")


def count_files(node):
    return int(node.run(COUNT_FILES))
