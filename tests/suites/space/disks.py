"""A rotation, a partition and lost machines, on disks that are as full as the status accepts.

The agent, the store and the log of each machine share one disk.
"""

import shutil

from homes import (
    CHECKSUMS,
    MIB,
    Home,
    assert_saves_go_on,
    create_homes,
    problem_codes,
    shorten_host_timeout,
    start_cluster,
)
from machines import eventually, shell
from machines.cluster import assert_healthy, join_command, replace, wait_for
from stores import assert_cheap, folders, verify

DISK_SIZE = "400M"
HOME_MEBIBYTES = 19
FILLER = "/var/lib/filler"
# Free part of a disk at which it has room only for new changes.
RESERVES = 0.2


def full_disks_survive_the_loss_of_each_machine(network):
    """Regression: the returning sessions filled one store, and their whole uploads the other."""
    nodes, homes = create_full_cluster(network)
    for dead in list(nodes):
        assert_healthy(*nodes)
        nodes.remove(dead)
        dead.destroy()
        wait_for(nodes[0], f"regent agent get {dead.name}", '.status == "offline"')
        for home in homes:
            eventually(home.assert_runs)
            home.assert_files()
        assert_saves_go_on(homes)
        assert_no_store_is_full(nodes[0])
        print(f"after the loss of {dead.name}: {usage(nodes)}")

        nodes.append(replace(dead, nodes[0], dead.host, disk_size=DISK_SIZE))
        shorten_host_timeout(nodes[-1])
        assert_saves_go_on(homes)
        fill_disks(nodes)
    verify(folders(nodes), homes)


def fuller_disks_end_the_tolerance(network):
    nodes = start_cluster([network.boot(disk_size=DISK_SIZE) for _ in range(3)])
    homes = create_homes(nodes, 1, HOME_MEBIBYTES, saveInterval="20s")
    overfill_disks(nodes)
    assert_saves_go_on(homes)
    eventually(nodes[0].fails, "regent cluster status --check", "no room for its homes")


def saves_without_room_go_to_a_new_machine(network):
    """Regression: second copies stayed with a store that had room for each, but not for all. So did a first save."""
    first, small, large = network.boot(), network.boot(store_size="100M"), network.boot()
    first.run("regent init")
    homes = create_homes([first], 4, HOME_MEBIBYTES)
    small.run(join_command(first))
    eventually(small.run, "journalctl --unit regent --grep 'the store is full'")
    late = Home([first, small], "late", first)
    late.write("fixed", "head -c 50M /dev/urandom")
    first.fails("regent home snapshot late refused", "no room")

    large.run(join_command(first))
    eventually(late.snapshot)
    eventually(assert_healthy, first, small, large)
    verify(folders([first, small, large]), [*homes, late])


def rotation_waits_for_room(network):
    """Regression: the whole uploads filled a store, were deleted, and began anew. Half of the homes were not saved again."""
    nodes, homes = create_full_cluster(network)
    client = nodes[0]
    old_passwords = {home.key()["password"] for home in homes}
    client.run("regent cluster rotate-keys")
    assert_saves_go_on(homes)
    wait_for(client, "regent cluster status", 'any(.problems[]; .code == "rotation_lacks_room")')
    eventually(client.fails, "regent cluster status --check", "still opens")

    # The operator adds room for one home whenever the status asks for it.
    rounds = 0
    while waiting := [home.name for home in homes if home.key()["password"] in old_passwords]:
        rounds += 1
        assert rounds <= 4 * len(homes), f"the old key still opens the new saves of {waiting}"
        if "rotation_lacks_room" in problem_codes(client.json("regent cluster status")):
            release(nodes, HOME_MEBIBYTES * MIB)
        assert_saves_go_on(homes)
        assert_no_store_is_full(client)
    print(f"after the rotation, in {rounds} rounds of saves: {usage(nodes)}")
    eventually(assert_healthy, *nodes)
    verify(folders(nodes), homes)


def rescue_stores_only_the_changes(network):
    """Regression: the rescue of two unsaved bytes stored the whole home again."""
    nodes, homes = create_full_cluster(network)
    isolated = nodes[-1]
    moved = [home for home in homes if home.host() == isolated]
    isolated.cut_off()
    unsaved = {}
    for home in moved:
        note = f"{home.name}.note"
        folder = isolated.run(f"find /var/lib/regent-agent -name {note} -printf %h")
        unsaved[home] = isolated.run(f"cd {folder}; echo unsaved > {note}; {CHECKSUMS}")
    for home in moved:
        wait_for(nodes[0], f"regent session get {home.name}", f'.agentId != "{isolated.name}" and .state == "running"')
        home.assert_files()
    assert_saves_go_on(homes)

    isolated.connect()
    for home in moved:
        rescue = eventually(find_rescue, home)
        home.snapshots[rescue] = unsaved[home]
        cost = eventually(assert_cheap, folders(nodes), home.repository(rescue), HOME_MEBIBYTES * MIB)
        print(f"the rescue of {home.name} takes {cost} bytes")
    assert_saves_go_on(homes)
    assert_no_store_is_full(nodes[0])

    # Two machines now have all homes, so only one of them could take more.
    release(nodes, 3 * HOME_MEBIBYTES * MIB)
    eventually(assert_healthy, *nodes)
    verify(folders(nodes), homes)


def find_rescue(home):
    names = [save["name"] for save in home.history() if save["name"].startswith("rescued-")]
    assert len(names) == 1, names
    return names[0]


def create_full_cluster(network):
    nodes = start_cluster([network.boot(disk_size=DISK_SIZE) for _ in range(3)])
    homes = create_homes(nodes, 6, HOME_MEBIBYTES, saveInterval="20s")
    fill_disks(nodes)
    return nodes, homes


def overfill_disks(nodes):
    """Fills the disks of a healthy cluster until the status tolerates no loss."""
    for node in nodes:
        node.path(FILLER).unlink(missing_ok=True)
    eventually(assert_healthy, *nodes)
    for node in nodes:
        disk = shutil.disk_usage(node.path("/"))
        shell(f"fallocate --length {disk.free - int(disk.total * RESERVES)} {node.path(FILLER)}")
    status = wait_for(nodes[0], "regent cluster status", 'any(.problems[]; .code == "no_room_for_loss")')
    assert status["failureTolerance"] == 0, status


def fill_disks(nodes):
    """Fills the disks too far, and then frees space in small steps until the status tolerates a loss."""
    overfill_disks(nodes)
    while "no_room_for_loss" in problem_codes(nodes[0].json("regent cluster status")):
        release(nodes, 2 * MIB)
        eventually(assert_disks_are_reported, nodes)
    eventually(assert_healthy, *nodes)
    print(f"the status accepts {usage(nodes)}")


def assert_disks_are_reported(nodes):
    for node in nodes:
        reported = nodes[0].json(f"regent agent get {node.name}").get("diskFree", 0)
        free = shutil.disk_usage(node.path("/")).free
        assert abs(reported - free) < MIB, f"{node.name} has {free} free bytes, but has reported {reported}"


def release(nodes, size):
    fillers = [node.path(FILLER) for node in nodes]
    assert any(filler.stat().st_size for filler in fillers), "the disks have no more space to free"
    shell(f"truncate --size -{size} {' '.join(map(str, fillers))}")


def usage(nodes):
    disks = [shutil.disk_usage(node.path("/")) for node in nodes]
    return ", ".join(f"{1 - disk.free / disk.total:.0%} used ({disk.free // MIB} MiB free)" for disk in disks)


def assert_no_store_is_full(client):
    status = client.json("regent cluster status")
    assert "store_full" not in problem_codes(status), status
