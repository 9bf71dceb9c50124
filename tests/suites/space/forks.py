"""Faults in the middle of a fork, and damage to the files that forks share (decision 0062)."""

import hashlib
import signal

from homes import create_homes, start_cluster
from machines import DAY, eventually
from machines.cluster import assert_healthy
from signals import signal_helpers, stop_helper_when
from stores import Bucket, folders, holders, verify

KILL_NODE = "systemctl kill --signal KILL regent"


def forks_in_folders_survive_faults(network):
    nodes = start_cluster([network.boot() for _ in range(3)])
    stores = folders(nodes)
    faults = kill_helper, kill_agent, kill_one_node, kill_all_nodes, omit_pack_in_one_store, omit_pack_in_all_stores
    home = interrupt_forks(nodes, stores, faults, garbage=8)

    # The links of a committed fork must be durable in both stores.
    home.fork()
    for node in nodes:
        node.stop_disks()
    for node in nodes:
        node.power_off()
    for node in nodes:
        node.power_on()
    eventually(home.assert_runs)
    eventually(assert_healthy, *nodes)
    verify(stores, [home])
    for store in stores:
        store.assert_shared()


def forks_in_a_bucket_survive_faults(network):
    nodes = start_cluster([network.boot() for _ in range(3)])
    stores = [Bucket(nodes)]
    home = interrupt_forks(nodes, stores, (kill_helper, kill_all_nodes, omit_pack_in_all_stores), garbage=36)
    verify(stores, [home])


def interrupt_forks(nodes, stores, faults, garbage):
    """Lets a new home fork once for each fault, and returns it."""
    [home] = create_homes(nodes, 1, 9)
    for fault in faults:
        home.leave_garbage(garbage)
        fork = PausedFork(home, stores, fault.__name__.replace("_", "-"))
        fault(fork)
        fork.finish()
        eventually(assert_healthy, *nodes)
        fork.assert_shares_pack()
    return home


class PausedFork:
    """Requests a snapshot, and stops its helper when each store of the fork has taken a pack of the base."""

    def __init__(self, home, stores, snapshot):
        self.home = home
        self.snapshot = snapshot
        self.host = home.host()
        self.base = home.repository()
        self.stores = holders(stores, self.base)
        self.old_files = set().union(*(store.files() for store in self.stores))
        home.snapshots[snapshot] = home.states[-1]
        self.host.run(f"regent home snapshot {home.name} {snapshot} > /dev/null 2>&1 &")
        self.pack = stop_helper_when(self.host, self._taken_pack)

    def _taken_pack(self):
        new = set.intersection(*(store.files() - self.old_files for store in self.stores))
        assert not any("/snapshots/" in file for file in new), f"the save has ended before its fault: {new}"
        packs = (file for file in new if "/data/" in file)
        return next((pack for pack in packs if f"{self.base}/{pack.partition('/')[2]}" in self.old_files), None)

    def finish(self):
        """Lets the helper continue. Repeats the request as a user would, because a failed save ends it."""
        signal_helpers(self.host, signal.SIGCONT)
        name = self.home.name
        eventually(
            self.home.client.run,
            f"regent home key {name}@{self.snapshot} || regent home snapshot {name} {self.snapshot}",
        )

    def assert_shares_pack(self):
        """Checks that the fault has not caused an upload of all files."""
        repository = self.home.repository(self.snapshot)
        assert repository != self.base, f"{self.snapshot} is in no fork"
        pack = f"{repository}/{self.pack.partition('/')[2]}"
        assert all(pack in store.files() for store in self.stores), f"a store lacks {pack}"


def kill_helper(fork):
    assert signal_helpers(fork.host, signal.SIGKILL), "the helper has ended by itself"


def kill_agent(fork):
    fork.host.run("systemctl kill --kill-whom main --signal KILL 'regent-agent@*'")


def kill_one_node(fork):
    """Keeps the node down until the other store has the save."""
    node = next(store.node for store in fork.stores if store.node != fork.home.client)
    node.run(f"{KILL_NODE}; systemctl stop regent")
    fork.finish()
    node.run("systemctl start regent")


def kill_all_nodes(fork):
    for node in fork.home.nodes:
        node.run(KILL_NODE)


def omit_pack_in_one_store(fork):
    fork.stores[0].delete(fork.pack)


def omit_pack_in_all_stores(fork):
    for store in fork.stores:
        store.delete(fork.pack)


def shared_file_is_mended_under_each_name(network):
    nodes = [network.boot() for _ in range(3)]
    for node in nodes:
        node.use_fake_clock()
        node.add_service_variables("REGENT_TEST_TIME_LAPSE=1")
    [home] = create_homes(start_cluster(nodes), 1, 9)
    home.fork()
    home.fork()
    eventually(assert_healthy, *nodes)

    # Each store gets another damaged pack, so that an export meets one, whichever store it reads first.
    stores = holders(folders(nodes), home.repository())
    packs = sorted(
        path.name for path in stores[0].location.glob(f"{home.repository()}/data/*/*") if path.stat().st_nlink == 3
    )
    damaged = [list(store.location.glob(f"*/data/*/{pack}")) for store, pack in zip(stores, packs[:2], strict=True)]
    for names in damaged:
        assert len(names) == 3, names
        with open(names[0], "r+b") as file:
            file.write(b"damage")

    def assert_mended(quantifier):
        assert quantifier(is_mended(names) for names in damaged), f"damaged or no longer shared: {damaged}"

    # The export reads only the newest repository.
    home.assert_saved()
    eventually(assert_mended, any)
    # The weekly check finds the other pack.
    for node in nodes:
        node.set_clock(8 * DAY)
    eventually(assert_mended, all)
    eventually(assert_healthy, *nodes)
    verify(stores, [home])
    for store in stores:
        store.assert_shared()


def is_mended(names):
    first = names[0]
    return hashlib.sha256(first.read_bytes()).hexdigest() == first.name and all(map(first.samefile, names))
