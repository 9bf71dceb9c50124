"""Runs the commands of guides. Changes only the addresses of the nodes, and omits `sudo`, because it runs as root."""

import re
import textwrap

from machines import PROJECT, eventually
from machines.cluster import assert_healthy, join_commands, wait_for


def guide_leads_from_empty_machines_to_a_rollout(network):
    page = (PROJECT / "docs/build/fleets.md").read_text()
    [action] = re.findall(r"(?s)```sh\n(.*?)\n```", page)
    init, create_tokens, enrol, log_in, send, inspect, retry = command_blocks(page.replace("    sudo ", "    "))
    nodes = [network.boot() for _ in range(3)]
    machines, ci = [network.boot() for _ in range(2)], network.laptop

    for node, join in zip(nodes[1:], join_commands(nodes[0].run(init)), strict=True):
        node.run(join)
    eventually(assert_healthy, *nodes)
    nodes[0].run(create_tokens)

    for number, machine in enumerate(machines, 1):
        machine.run(f"hostname web-{number}")
        machine.write("deploy", action)
        machine.write("join-token", nodes[0].run("cat join-token"))
        machine.run(enrol)
    wait_for(nodes[0], "regent agent list --label role=web", 'map(.status) == ["online", "online"]')

    for file in ("ca.pem", "ci.token"):
        ci.write(file, nodes[0].run(f"cat {file}"))
    for number, node in enumerate(nodes, 1):
        log_in = log_in.replace(f"https://10.0.0.{number}:8000", node.url)
    assert re.findall(r"web-\d", ci.run(log_in)) == ["web-1", "web-2"]

    machines[0].run("mkdir -p releases/2")
    ci.fails(f"{log_in}\n{send}", "1 of 2 agents failed", "there is no release 2")
    assert "there is no release 2" in ci.run(f"{log_in}\n{inspect}")
    machines[1].run("mkdir -p releases/2")
    ci.run(f"{log_in}\n{retry}")
    assert [machine.run("readlink current") for machine in machines] == ["/srv/releases/2"] * 2
    # The guide says that a job can be repeated.
    ci.run(f"{log_in}\n{send}")


def reader_finds_the_leader(network):
    section = (
        (PROJECT / "docs/build/elections.md").read_text().partition("\n## Find the leader\n")[2].partition("\n## ")[0]
    )
    reserve, hold, read = command_blocks(section)
    get, watch = read.splitlines()
    node = network.boot()
    node.run("regent init")
    node.run("regent cluster ca > ca.pem; printf '#!/bin/sh\\nexec sleep 999' > scheduler; chmod +x scheduler")
    logins = {}
    for user in ("scheduler", "web"):
        node.run(f"regent user create {user} --no-password")
        token = node.run(f"regent token create --user {user}")
        logins[user] = f"export REGENT_URL={node.url} REGENT_CA_FILE=ca.pem REGENT_TOKEN={token}\n"
    node.run(reserve)

    node.fails(logins["web"] + hold)
    node.run(f"{logins['web']}({watch}\n) > watch.log 2>&1 &")
    node.run(f"{logins['scheduler']}({hold}\n) > hold.log 2>&1 &")
    assert f"{node.name}:8080" in eventually(node.run, logins["web"] + get)
    eventually(node.run, f"grep {node.name}:8080 watch.log")


def command_blocks(text):
    """Returns the indented blocks of a page."""
    return [textwrap.dedent(block).strip() for block in re.findall(r"(?m)(?<=\n\n)(?:^    .*\n)+", text)]
