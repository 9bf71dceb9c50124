"""The cluster replaces its keys on request, and renews its certificates without one."""

import json

from machines import DAY, eventually, shell
from machines.cluster import (
    assert_healthy,
    assert_note,
    assert_problems,
    assert_snapshots,
    create_cluster,
    join_command,
    log_in,
    start_session,
    take_snapshot,
)

# Issues a certificate for node 1 with the CA key on the disk of a node.
FORGE = """
jq -r '.ca.certificate, .ca.key' /var/lib/regent/keyring.json > stolen.pem
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=forged -keyout forged.key \
  -out forged.pem -CA stolen.pem -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth \
  -addext subjectAltName=DNS:peer.regent.internal,DNS:node-1.regent.internal
"""
# Writes to the cluster until the file `stop` exists. Ends at the first failed write, and if it loses the lease.
LOAD = """
exec > load.log 2>&1
regent lease hold load -- sh -ec 'until [ -e stop ]; do regent lease hold write -- touch written; done' &&
  touch passed &
"""


def rotation(network):
    nodes = m1, m2, m3 = create_cluster(network)
    laptop = network.laptop
    log_in(laptop, m1)
    start_session(m1, "thesis", m2)
    take_snapshot(m1, "thesis", "old")
    old_key = m1.run("regent cluster recovery-key")

    # A fourth node keeps its secrets when it leaves. Its token ends at once, but its CA key still works.
    thief = network.boot()
    thief.run(join_command(m1))
    thief.run(FORGE)
    token = thief.run("jq -r .token /var/lib/regent/root-login.json")
    use_token = f"REGENT_TOKEN={token} regent user list --url {m1.url} --ca-file /var/lib/regent-agent/ca.pem"
    m1.run(use_token)
    thief.run("regent leave")
    m1.fails(use_token, "unauthenticated")
    ca_files = {laptop: "ca.pem"} | dict.fromkeys(nodes, "/var/lib/regent-agent/ca.pem")
    for machine, file in ca_files.items():
        machine.write("forged.pem", thief.run("cat forged.pem"))
        machine.run(f"openssl verify -CAfile {file} forged.pem")
    assert peer_accepts(thief, m2)

    eventually(assert_healthy, *nodes)
    tokens = fencing_tokens(m1)
    laptop.run(LOAD)
    eventually(laptop.run, "cat load.log; rm written")
    m3.run("regent cluster rotate-keys")

    # Each node drops the old CA at its next look at the log.
    for node in m2, m3:
        eventually(assert_peer_rejects, thief, node)
    # Agents fetch the new CA at once, and stored logins once an hour.
    laptop.use_fake_clock()
    laptop.set_clock(3600)
    laptop.run("regent whoami")
    for machine, file in ca_files.items():
        eventually(machine.fails, f"openssl verify -CAfile {file} forged.pem", "unable to get local issuer")
    eventually(assert_note, m1, "thesis", "old")
    take_snapshot(m1, "thesis", "new")
    assert_snapshots(m1, "thesis", "old", "new")
    eventually(assert_healthy, *nodes)
    assert notes_in_stores(nodes, m1.run("regent cluster recovery-key")) == {"old", "new"}
    assert notes_in_stores(nodes, old_key) == {"old"}

    eventually(laptop.run, "touch stop; cat load.log passed")
    assert fencing_tokens(m1) == tokens, "an agent has lost its lease"


def interrupted_rotation(network):
    nodes = m1, _, m3 = create_cluster(network)
    # No file can replace a folder.
    m3.run("cd /var/lib/regent; mv keyring.json old.json; mkdir keyring.json")
    m1.run("systemd-run regent cluster rotate-keys")
    eventually(assert_problems, m1, "keys_not_stored", "rotation_unfinished")

    # The node starts with its old keys, and the others still accept it.
    m3.sync()
    m3.power_off()
    shell(f"cd {m3.path('/var/lib/regent')}; rmdir keyring.json; mv old.json keyring.json")
    m3.power_on()
    eventually(assert_healthy, *nodes)
    eventually(m3.run, "jq -e '.generation == 1 and (.isRotating | not)' /var/lib/regent/keyring.json")


def peer_accepts(thief, node):
    """Returns whether the peer port completes a handshake with the forged certificate."""
    # In TLS 1.3, a client learns of its rejection only when it reads. The zeros make a node that accepts it
    # close the connection.
    connect = f"openssl s_client -connect {node.address}:7000 -cert forged.pem -key forged.key -brief -ign_eof"
    errors = thief.attempt(connect, "\0" * 1000).stderr
    assert "CONNECTION ESTABLISHED" in errors, errors
    return "alert" not in errors


def assert_peer_rejects(thief, node):
    assert not peer_accepts(thief, node), f"{node.name} accepts the old CA"


def fencing_tokens(node):
    return {
        name: node.json(f"regent agent get {name}")["token"] for name in node.run("regent agent list -o name").split()
    }


def notes_in_stores(nodes, recovery_key):
    """Returns the notes that a recovery key opens without the cluster."""
    notes = set()
    for node in nodes:
        saves = node.run("regent cluster read-store /var/lib/regent-homes --recovery-key-file - -o json", recovery_key)
        for save in json.loads(saves):
            dump = "RESTIC_PASSWORD={password} restic --no-lock --repo {repository} dump {save} note.txt".format(**save)
            notes.update(node.attempt(dump).stdout.split())
    return notes


def years(network):
    nodes = m1, m2, m3 = create_cluster(network, fake_clock=True)
    start_session(m1, "thesis", m2)
    take_snapshot(m1, "thesis", "first")

    # Certificates last 30 days. The short steps show renewals before the expiry, and the long ones after it.
    for day in 14, 28, 42, 56, 200, 400:
        for node in nodes:
            node.set_clock(day * DAY)
        assert_serves(nodes)

    for node in nodes:
        node.sync()
        node.power_off()
    for node in nodes:
        node.set_clock(800 * DAY)
        node.power_on()
    assert_serves(nodes)
    assert_snapshots(m1, "thesis", "first")
    start_session(m1, "new", m3)
    take_snapshot(m1, "new", "last")


def assert_serves(nodes):
    """Waits until each node has a certificate for 14 more days, and lets root reach the session."""
    for node in nodes:
        eventually(node.run, f"openssl s_client -connect {node.address}:8000 | openssl x509 -checkend {14 * DAY}")
    for node in nodes:
        eventually(assert_note, node, "thesis", "first")
    eventually(assert_healthy, *nodes)
