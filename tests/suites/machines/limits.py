"""The agent from `regent init` measures homes, and applies their disk limits."""

import json

from homes import TEMPLATE
from machines.cluster import wait_for

MIB = 1 << 20


def home_above_its_limit_stops_its_session(network):
    """Regression: the homes of these machines measured zero bytes, so no case had a disk limit."""
    node = network.boot()
    node.run("regent init")
    node.run("regent template apply -f -", json.dumps(TEMPLATE))
    node.run("regent session create idle --name thesis --home thesis --disk 2Mi --wait")
    # Detached, because the stop of the session would end the command.
    node.run("regent session exec --detach thesis -- sh -c 'fallocate --length 5MiB ~/large'")
    wait_for(node, "regent session get thesis", '.state == "failed" and .exit.outOfDisk')
    wait_for(node, "regent home list", f".[0].bytes | . >= {5 * MIB} and . < {6 * MIB}")
