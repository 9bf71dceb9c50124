"""Chromium opens a session on port 443, with a certificate from the CA of a trial or from an ACME service."""

import json

from machines import DAY, eventually
from machines.cluster import assert_healthy, assert_problems, create_cluster, start_session, write_note

SET = "regent cluster browser-access set --console-url https://regent.corp.test --session-domain sessions.test"
GET = "regent cluster browser-access get -o json"
# The name of a file in the list that the session serves.
PAGE = "note.txt"
WORKING_HOOK = r"""
case $1 in present) action=set-txt ;; cleanup) action=clear-txt ;; esac
curl -fsS -d "{\"host\": \"$2\", \"value\": \"$3\"}" http://laptop:8055/$action
"""


def trial(network):
    laptop = network.laptop
    node = network.boot()
    node.run("regent init")
    start_session(node, "thesis", node)
    write_note(node, "thesis", "text")
    node.run(f"{SET} --trial")
    eventually(assert_browser_shows, laptop, node, "ERR_CERT_AUTHORITY_INVALID")
    trust(laptop, node.run("regent cluster browser-access ca"))
    assert_browser_shows(laptop, node, PAGE)


def browser_problems(network):
    node = network.boot()
    node.run("""
        regent init
        systemd-run --unit other python3 -m http.server 443
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=own -days 20 \
          -keyout own.key -out own.pem -addext 'subjectAltName=DNS:regent.corp.test,DNS:*.sessions.test'""")
    eventually(node.run, "ss -ltn | grep :443")
    node.fails(f"{SET}.other --cert own.pem --key own.key", "lacks the name *.sessions.test.other")
    node.run(f"{SET} --cert own.pem --key own.key")
    eventually(assert_problems, node, "browser_port_failing", "browser_certificate_expiring")

    node.run("systemctl stop other")
    node.fails(f"{SET} --acme admin@corp.test", "/etc/regent/dns-hook")
    eventually(assert_problems, node, "dns_hook_missing", "certificate_order_failing")
    node.run("regent cluster browser-access remove")
    eventually(assert_problems, node)
    eventually(node.fails, "ss -ltn | grep :443")


def acme(network):
    laptop = network.laptop
    nodes = create_cluster(network, fake_clock=True)
    laptop.run("""
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=pebble -days 365 \
          -keyout pebble.key -out pebble.pem \
          -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:laptop,DNS:localhost
        systemd-run pebble-challtestsrv""")
    start_pebble(laptop, lifetime=90 * DAY)
    for node in nodes:
        node.write("/etc/hosts", f"127.0.0.1 localhost\n{laptop.address} laptop")
        node.write("pebble.pem", laptop.run("cat pebble.pem"))

    # The leader dies after it has set the first record. The next leader orders again after the backoff.
    status = nodes[0].json("regent cluster status")
    leader = nodes[status["leader"] - 1]
    others = [node for node in nodes if node != leader]
    client = others[0]
    start_session(client, "thesis", client)
    write_note(client, "thesis", "text")
    set_hook(others, WORKING_HOOK)
    set_hook([leader], WORKING_HOOK + "touch /var/log/regent/ordering; sleep infinity")
    leader.sync()
    client.run(f"""systemd-run --same-dir {SET} --acme admin@corp.test --acme-directory https://laptop:14000/dir \
        --acme-ca pebble.pem --dns-delay 1s""")
    eventually(leader.run, "ls /var/log/regent/ordering")
    leader.power_off()
    for node in nodes:
        node.set_clock(60)
    eventually(client.run, f"{GET} | jq -e .expiresAt")
    leader.power_on()
    eventually(assert_healthy, *nodes)
    for node in nodes:
        assert_browser_shows(laptop, node, PAGE)

    # The renewal fails six weeks before the expiry. The status says why, and the old certificate still serves.
    set_hook(nodes, "echo the DNS password is wrong >&2; exit 1")
    for node in nodes:
        node.set_clock(48 * DAY)
    eventually(
        client.fails, "regent cluster status --check -o json", "certificate_order_failing", "the DNS password is wrong"
    )
    eventually(assert_browser_shows, laptop, client, PAGE)

    # A repaired hook is enough. Pebble ignores libfaketime, so its next certificate has to last longer. The restart
    # also loses the account, which costs one attempt.
    set_hook(nodes, WORKING_HOOK)
    laptop.run("systemctl stop pebble")
    start_pebble(laptop, lifetime=300 * DAY)
    for day, condition in (49, '.error | contains("accountDoesNotExist")'), (50, ".isRenewing | not"):
        for node in nodes:
            node.set_clock(day * DAY)
        eventually(client.run, f"{GET} | jq -e '., ({condition})'")
    eventually(assert_healthy, *nodes)
    eventually(assert_browser_shows, laptop, client, PAGE)


def start_pebble(laptop, lifetime):
    """Starts the ACME service with a new CA, and lets the browser trust that."""
    settings = {
        "listenAddress": ":14000",
        "managementListenAddress": ":15000",
        "certificate": "pebble.pem",
        "privateKey": "pebble.key",
        "certificateValidityPeriod": lifetime,
    }
    laptop.write("pebble.json", json.dumps({"pebble": settings}))
    # The variables turn off random delays, rejections and shortcuts.
    laptop.run("""systemd-run --unit pebble --same-dir -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 \
        -E PEBBLE_AUTHZREUSE=0 pebble -config pebble.json -dnsserver 127.0.0.1:8053""")
    trust(laptop, eventually(laptop.run, "curl -fsS --cacert pebble.pem https://localhost:15000/roots/0"))


def set_hook(nodes, script):
    for node in nodes:
        node.run("install /dev/stdin /etc/regent/dns-hook", f"#!/bin/sh -e\n{script}\n")


def trust(laptop, ca):
    """Replaces the CA that the user has added to the browser."""
    laptop.run("rm -rf ~/.pki; mkdir -p ~/.pki/nssdb; certutil -d sql:$HOME/.pki/nssdb -A -a -n test -t C", ca + "\n")


def assert_browser_shows(laptop, node, text):
    link = node.run("regent session open thesis")
    page = laptop.run(f"""chromium --headless --no-sandbox --disable-gpu --virtual-time-budget=5000 --dump-dom \
        --host-resolver-rules='MAP *.test {node.address}, MAP * ~NOTFOUND' '{link}' 2>&1""")
    assert text in page, page[-2000:]
