"""The status tells when the loss of a machine would cost more than three save intervals."""

import json
import signal

from homes import Home, create_homes, start_cluster
from machines import eventually
from machines.cluster import assert_healthy, wait_for
from machines.machine import STORE
from signals import signal_helpers, stop_helper_when

STATUS = "regent cluster status"
# While the file `busy` exists, changes a few bytes of a file that is too large to be copied in a pause.
DATABASE = """
import os, random, time
os.chdir(os.environ["HOME"])
while True:
    if os.path.exists("busy"):
        with open("data", "r+b") as file:
            file.seek(random.randrange(4) << 27)
            file.write(random.randbytes(8))
    time.sleep(0.01)
"""


def busy_database_is_an_exception(network):
    """Regression: the status was silent for an hour, while a loss would have restored the first save."""
    nodes = start_cluster([network.boot() for _ in range(3)])
    client = nodes[0]
    home = Home(
        nodes, "database", client, command=["/usr/bin/python3", "-c", DATABASE], restoreExact=True, saveInterval="10s"
    )
    home.run("truncate --size 520M data")
    home.snapshot("quiet")
    eventually(assert_healthy, *nodes)
    assert client.json(STATUS)["exceptedHomes"] == 0

    home.run("touch busy")
    status = wait_for(client, STATUS, '.exceptedHomes == 1 and (.problems | tostring | contains("change faster"))')
    assert status["failureTolerance"] == 1, status
    assert "home database" in json.dumps(status["problems"]), status
    assert "1 machine, except for 1 home" in client.run(STATUS)
    wait_for(client, "regent session get database", '.reason | contains("a loss would restore the save of")')

    home.run("rm busy")
    wait_for(client, STATUS, ".exceptedHomes == 0")
    eventually(assert_healthy, *nodes)


def failing_saves_end_the_tolerance(network):
    """Regression: the tolerance stayed 1 while no store took the saves."""
    nodes = start_cluster([network.boot() for _ in range(3)])
    client = nodes[0]
    [home] = create_homes(nodes, 1, 1, saveInterval="5s")
    # The stores stay online, because only the folders of the repository refuse files.
    repository = f"find {STORE} -type d -path '*/{home.repository()}*'"
    for node in nodes:
        node.run(f"{repository} -exec chmod a-w {{}} +")
    home.write_note()
    status = wait_for(client, STATUS, '.failureTolerance == 0 and any(.problems[]; .code == "home_unprotected")')
    assert status["exceptedHomes"] == 0, status
    eventually(client.fails, f"{STATUS} --check", f"home {home.name}")

    for node in nodes:
        node.run(f"{repository} -exec chmod u+w {{}} +")
    eventually(home.assert_saved)
    eventually(assert_healthy, *nodes)


def home_with_a_hanging_save_does_not_return(network):
    """Regression: `--check` passed, and after a partition the session went back to its old save by itself."""
    nodes = start_cluster([network.boot() for _ in range(3)])
    client, _, host = nodes
    # This session leaves a lost machine in any case, and so shows when the other one would.
    witness = Home(nodes, "witness", host, onHostLost="replace")
    witness.snapshot("first")
    home = Home(nodes, "thesis", host, saveInterval="5s")
    home.snapshot("first")
    eventually(assert_healthy, *nodes)

    # The agent scans even an idle home after twelve intervals.
    stop_helper_when(host, lambda: True)
    home.write_note()
    status = wait_for(client, STATUS, 'any(.problems[]; .code == "saves_late")')
    assert status["failureTolerance"] == 0 or status["exceptedHomes"] == 1, status
    eventually(client.fails, f"{STATUS} --check", "home thesis", "three intervals")

    host.cut_off()
    wait_for(client, "regent session get witness", f'.agentId != "{host.name}" and .state == "running"')
    session = home.session()
    assert session["agentId"] == host.name and session["generation"] == 1, session
    assert client.json(STATUS)["failureTolerance"] == 0

    host.connect()
    signal_helpers(host, signal.SIGCONT)
    eventually(home.assert_runs)
    home.assert_files()
    eventually(home.assert_saved)
    eventually(assert_healthy, *nodes)
