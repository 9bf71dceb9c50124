"""The suite `deb_upgrade`: follows docs/operate/routine.md from the deb of the former version to that of this one.

Usage, as root: REGENT_TEST_FORMER_PACKAGES=FOLDER REGENT_TEST_PACKAGES=FOLDER deb_upgrade.py REGENT

A user has a live kernel and unsaved text in Chromium. An exclusive session, the holder of a lease, three writers and
upgrade/former_work.py run beside her. Her laptop has the new program from the start.
"""

import os
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("upgrade", "../support")]

from load import Load
from machines import PROJECT, TIMEOUT, cases, eventually, shell
from machines.cluster import assert_healthy, init_and_join, wait_for
from run import SESSION, Browser, Day, name_server, set_up, share_programs


def nothing_restarts_or_is_lost(network):
    share_programs(network)
    share_deb(network, "old", os.environ["REGENT_TEST_FORMER_PACKAGES"])
    share_deb(network, "new", os.environ["REGENT_TEST_PACKAGES"])
    nodes = [network.boot() for _ in range(3)]
    for node in nodes:
        # The machines have the programs of the host, but their own /var/lib.
        shell(f"cp -a /var/lib/dpkg {node.path('/var/lib')}")
        node.run("mkdir -p /var/lib/apt/lists/partial; apt-get install -y /opt/old.deb")
        node.run("cmp /opt/old $(command -v regent)")
    init_and_join(*nodes)
    eventually(assert_healthy, *nodes)
    laptop = network.laptop
    set_up(nodes, laptop)
    laptop.run("echo hunter2 | regent secret set key")

    with name_server(network, nodes), closing(Browser()) as browser:
        day = Day(nodes, laptop, browser)
        day.morning()
        start = start_of_session(laptop)
        with closing(Load(nodes)) as load, closing(FormerWork(load)) as work:
            upgrade(day, load, work)
            work.finish()
            load.assert_nothing_was_interrupted()
        assert start_of_session(laptop) == start

    # The home has saves of both versions.
    laptop.run("regent home snapshot workspace upgraded")
    for snapshot, word in ("morning", "morning"), ("upgraded", "last"):
        laptop.run(f"rm -f notes.txt; regent home cp workspace@{snapshot}:project/notes.txt .; grep {word} notes.txt")
    laptop.run("regent session create sleep --name keyed --secret KEY=key --wait")
    assert laptop.run("regent session exec keyed -- printenv KEY") == "hunter2"
    eventually(assert_healthy, *nodes)


class FormerWork:
    def __init__(self, load):
        network = load.admin.network
        self.folder = network.folder / "former-work"
        self.folder.mkdir()
        variables = {
            "REGENT_URL": ",".join(machine.url for machine in load.machines),
            "REGENT_TOKEN": load.token,
            "REGENT_CA_FILE": network.shared / "ca.pem",
        }
        python = PROJECT / "target/tools/python/venv/bin/python"
        program = PROJECT / "tests/suites/upgrade/former_work.py"
        self.process = subprocess.Popen([python, "-B", program, self.folder, "sleep"], env=variables)
        eventually(self.has_created, "ready")

    def has_created(self, name):
        if self.process.poll() is not None:
            raise RuntimeError("the work of the former client has failed")
        assert (self.folder / name).exists()

    def hold(self):
        (self.folder / "hold").touch()
        eventually(self.has_created, "holding")

    def finish(self):
        (self.folder / "upgraded").touch()
        assert self.process.wait(TIMEOUT) == 0

    def close(self):
        self.process.kill()
        self.process.wait()


def upgrade(day, load, work):
    laptop = day.laptop
    status = day.nodes[0].json("regent cluster status")
    leader = next(member["http"] for member in status["members"] if member["id"] == status["leader"])
    first, second, last = sorted(day.nodes, key=lambda node: node.url == leader)

    as_admin = f"REGENT_TOKEN={first.run('regent token create --user admin --permanent')} regent"
    # A request that needs the new feature level.
    set_budget = f"{as_admin} cluster budget 2Gi"

    def step(word, node, version):
        print(f"   {version} on {node.name}")
        day.survives(word, partial(install, node, version))
        load.check()

    first.run("regent cluster backup before-upgrade.backup")
    step("first", first, "new")
    step("second", second, "new")
    laptop.fails(
        f"{set_budget} --url {first.url} --ca-file ca.pem", f"an older version or are down: node {status['leader']}"
    )
    laptop.fails(f"{set_budget} --url {last.url} --ca-file ca.pem", "older version")
    laptop.fails(f"{as_admin} cluster default-quota --cpu 2 --url {last.url} --ca-file ca.pem", "older version")
    laptop.run("regent home snapshot workspace mixed")
    step("backwards", second, "old")
    step("forwards", second, "new")
    work.hold()
    step("last", last, "new")

    # The request waits for the feature level.
    laptop.run(set_budget)
    wait_for(first, "regent cluster status", f".featureLevel > {load.first_level}")
    load.wait_for_comparison_of_tables()
    load.check()


def install(node, version):
    flags = "--allow-downgrades" if version == "old" else ""
    node.run(f"apt-get install -y {flags} /opt/{version}.deb; cmp /opt/{version} /usr/bin/regent")
    node.run("systemctl restart regent regent-agent@one")
    for unit in "regent", "regent-agent@one":
        node.run(f"cmp /opt/{version} /proc/$(systemctl show --value --property MainPID {unit})/exe")


def share_deb(network, version, packages):
    """Gives all machines the deb and its program."""
    files = network.folder / version
    shell(f"""
        cp {packages}/regent_*_$(dpkg --print-architecture).deb {network.shared}/{version}.deb
        dpkg-deb --extract {network.shared}/{version}.deb {files}
        mv {files}/usr/bin/regent {network.shared}/{version}""")


def start_of_session(laptop):
    session = laptop.json(f"regent session get {SESSION}")
    return session["generation"], session["metadata"]["pid"]


cases.main(nothing_restarts_or_is_lost)
