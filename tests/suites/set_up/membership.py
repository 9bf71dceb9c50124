"""Machines join, leave, are replaced, and restore their cluster."""

import re

from machines import PROJECT, eventually
from machines.cluster import (
    RESTORE,
    RESTORE_WITH_TOKENS,
    assert_healthy,
    assert_note,
    assert_snapshots,
    create_cluster,
    join_command,
    log_in,
    replace,
    start_session,
    take_snapshot,
    wait_for,
    write_note,
)


def first_session(network):
    """Runs `init`, two `join`s and a session. CI runs this case for each change, so keep it short."""
    m1, m2, m3 = create_cluster(network)
    start_session(m1, "thesis", m3)
    take_snapshot(m1, "thesis", "draft")
    assert_note(m2, "thesis", "draft")
    assert_snapshots(m2, "thesis", "draft")


def join_and_leave(network):
    m1, m2, m3 = create_cluster(network)
    assert "workspace" in m3.run("regent template list -o name").split()
    start_session(m2, "thesis", m1)
    take_snapshot(m2, "thesis", "draft")
    eventually(m1.run, "ls /var/lib/regent-backups/*.backup")
    eventually(m2.run, "grep thesis /var/log/regent/audit.log")

    # A machine with only an agent runs sessions, too.
    worker = network.boot()
    worker.run(join_command(m3, "--agent"))
    worker.fails("systemctl is-active regent", "inactive")
    start_session(m2, "build", worker)

    # The first machine leaves. Its session moves, also with files that were never saved.
    successor = network.boot()
    successor.run(join_command(m2))
    write_note(m2, "thesis", "unsaved")
    m1.run("regent leave --deadline 1s")
    m1.destroy()
    eventually(assert_healthy, m2, m3, successor)
    eventually(assert_note, m2, "thesis", "unsaved")
    assert_snapshots(m2, "thesis", "draft")


def cloned_machine(network):
    """Regression: a clone took over the sessions when its original restarted, and `leave` on it removed the original."""
    m1, m2, m3 = create_cluster(network)
    start_session(m1, "thesis", m3)
    take_snapshot(m1, "thesis", "draft")
    clone = network.boot()
    copy_identity(m3, clone)
    write_note(m1, "thesis", "newer")
    clone.run("systemctl enable --now --no-block regent regent-agent@one")
    eventually(m1.run, f"regent cluster status | grep 'agent m3 is refused at {clone.address}'")
    eventually(clone.run, "journalctl -u regent | grep 'this machine is a copy'")

    # Both lose their power, and the clone is back first.
    for machine in (m3, clone):
        machine.sync()
        machine.power_off()
    clone.power_on()
    wait_for(m1, "regent agent get m3", ".refusedBoots | length == 2")
    eventually(clone.run, "journalctl -u regent | grep 'this machine is a copy'")
    m3.power_on()
    eventually(assert_note, m1, "thesis", "newer")
    assert [replica["address"] for replica in m1.json("regent agent get m3")["replicas"]] == [m3.address]
    clone.fails("pgrep -f 'http[.]server'")

    assert "was a copy" in clone.run("regent leave")
    token = m3.run("cat /var/lib/regent-agent/agent.token")
    clone.fails(f"grep -rlF -D skip {token} /etc/regent* /var/lib/regent*")
    eventually(assert_healthy, m1, m2, m3)
    assert_note(m1, "thesis", "newer")

    # `leave` also recognises a copy whose services have never run.
    unused = network.boot()
    copy_identity(m3, unused)
    assert "was a copy" in unused.run("regent leave")
    clone.run(join_command(m1))
    eventually(assert_healthy, m1, m2, m3, clone)
    eventually(m1.run, f'grep agent.online /var/log/regent/audit.log | grep -F {clone.address} | grep \'"tokenId":"\'')


def clone_without_a_network(network):
    """Regression: the node of a clone asked for its original only before it started."""
    m1, m2, m3 = create_cluster(network)
    clone = network.boot()
    copy_identity(m3, clone)
    clone.cut_off()
    # With the listen addresses of its original, it could not start at all.
    clone.run(f"sed -Ei '/^advertise/!s/{m3.address}/0.0.0.0/' /etc/regent/node.toml")
    clone.run("systemctl start --no-block regent")
    eventually(clone.run, "ss -Hltn sport = 8000 | grep .")

    clone.connect()
    eventually(clone.run, "journalctl -u regent | grep 'this machine is a copy'")
    eventually(clone.run, "! ss -Hltn sport = 8000 | grep .")
    eventually(assert_healthy, m1, m2, m3)


def copy_identity(original, copy):
    """Copies the settings, the data and the store of a running machine."""
    folders = "etc/machine-id etc/regent etc/regent-agent var/lib/regent var/lib/regent-agent var/lib/regent-homes"
    archive = eventually(original.run, f"tar -C / --exclude ballast -cz {folders} | base64")
    copy.run("base64 -d | tar -C / -xz --overwrite", archive)


def destroyed_machine(network):
    m1, m2, m3 = create_cluster(network)
    homes = {"one": m1, "two": m2, "three": m3}
    for home, host in homes.items():
        start_session(m2, home, host)
        take_snapshot(m2, home, "first")
        take_snapshot(m2, home, "second")

    m1.destroy()
    successor = replace(m1, m2)
    eventually(assert_healthy, successor, m2, m3)
    for home in homes:
        eventually(assert_note, successor, home, "second")

    # The cluster really tolerates the next loss.
    m2.destroy()
    for home in homes:
        eventually(assert_snapshots, successor, home, "first", "second")


def cut_off_machine(network):
    m1, m2, m3 = create_cluster(network)
    start_session(m1, "thesis", m3)
    take_snapshot(m1, "thesis", "before")
    m3.cut_off()
    successor = replace(m3, m1)
    eventually(assert_note, m1, "thesis", "before")
    take_snapshot(m1, "thesis", "after")
    eventually(assert_healthy, m1, m2, successor)

    # The machine returns with its node, its agent and a stale copy of the session.
    # It causes no election, and changes no file.
    term = m1.json("regent cluster status")["term"]
    m3.connect()
    eventually(m3.run, "journalctl -u regent | grep 'is not a member'")
    eventually(m3.run, "journalctl -u regent-agent@one | grep 'was deleted'")
    eventually(m3.fails, "pgrep --full 'http[.]server'")
    assert_healthy(m1, m2, successor)
    assert m1.json("regent cluster status")["term"] == term
    assert_note(m1, "thesis", "after")

    m3.fails("regent leave", "--force")
    m3.run("regent leave --force")
    m3.fails(join_command(m1), "Nothing was changed", "--set-aside")
    m3.run(f"{join_command(m1)} --set-aside")
    eventually(assert_healthy, m3, m1, m2, successor)
    assert_note(m3, "thesis", "after")
    assert_snapshots(m3, "thesis", "before", "after")


def wiped_node(network):
    m1, m2, m3 = create_cluster(network)
    start_session(m1, "thesis", m3)
    write_note(m1, "thesis", "kept")
    m3.run("systemctl stop regent; rm -r /var/lib/regent/*; systemctl start --no-block regent")
    eventually(m3.run, "journalctl -u regent | grep 'its data is lost'")

    m3.run("regent leave --force")
    m3.run(f"{join_command(m1, '--replace m3')} --replace m3")
    eventually(assert_healthy, m1, m2, m3)
    eventually(assert_note, m1, "thesis", "kept")
    assert m1.json("regent session get thesis")["agentId"] == "m3"


def restore(network):
    m1, m2, m3 = create_cluster(network)
    worker = network.boot()
    worker.run(join_command(m1, "--agent"))
    laptop = network.laptop
    log_in(laptop, m1)
    homes = {"thesis": m3, "build": worker}
    for home, host in homes.items():
        start_session(laptop, home, host)
        take_snapshot(laptop, home, "earlier")
    m2.run("umask 077; regent cluster backup backup; regent cluster recovery-key > recovery.key")
    for home in homes:
        take_snapshot(laptop, home, "later")

    # Regression: the second restore of the same backup did not recognise the agents, and set their homes aside.
    for _ in range(2):
        for node in m1, m2, m3:
            node.run("regent leave --force")
        eventually(m3.fails, "pgrep --full 'http[.]server'")
        m2.fails("regent init", "Nothing was changed", "--restore")
        m2.run(RESTORE_WITH_TOKENS)
        for node in m1, m3:
            node.run(join_command(m2))
        eventually(assert_healthy, m1, m2, m3)

    # The laptop and the worker still have their old CA files and tokens.
    for home in homes:
        eventually(assert_note, laptop, home, "later")
        eventually(assert_snapshots, laptop, home, "earlier", "later")
        take_snapshot(laptop, home, "restored")
    start_session(laptop, "new", worker)


def all_machines_lost(network):
    """Runs the commands of docs/operate/backup.md."""
    page = (PROJECT / "docs/operate/backup.md").read_text()
    pack, unpack, give_up, delete = re.findall(r"(?m)^    (tar .*|regent agent .*)", page)
    old = create_cluster(network)
    for host in old:
        start_session(host, f"on-{host.name}", host)
    key = old[0].run("regent cluster backup /var/lib/regent-backups/last > /dev/null; regent cluster recovery-key")
    for host in old:
        take_snapshot(host, f"on-{host.name}", "kept")
    archives = [eventually(host.run, f"{pack}; base64 copy.tar") for host in old]
    for host in old:
        host.destroy()

    new = first, *others = [network.boot() for _ in old]
    for machine, archive in zip(new, archives, strict=True):
        machine.run(f"base64 -d > copy.tar; {unpack}", archive)
    first.run(f"umask 077; cat > recovery.key; cp /var/lib/regent-backups/last backup; {RESTORE}", key)
    for machine in others:
        machine.run(join_command(first))
    for host in old:
        first.run(give_up.replace("NAME", host.name))
    for host in old:
        eventually(assert_note, first, f"on-{host.name}", "kept")
        eventually(first.run, delete.replace("NAME", host.name))
    eventually(assert_healthy, *new)


def restore_across_rotation(network):
    node = network.boot()
    node.run("regent init")
    start_session(node, "thesis", node)
    take_snapshot(node, "thesis", "earlier")
    node.run("umask 077; regent cluster backup backup; regent cluster recovery-key > recovery.key")
    node.run("umask 077; regent cluster rotate-keys -o name > new.key")
    eventually(assert_note, node, "thesis", "earlier")
    take_snapshot(node, "thesis", "later")

    node.run("regent leave --force")
    node.fails(RESTORE, "rotate-keys")
    node.run(f"mv new.key recovery.key; {RESTORE}")
    eventually(assert_note, node, "thesis", "later")
    eventually(assert_snapshots, node, "thesis", "earlier", "later")
