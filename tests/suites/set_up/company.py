"""Machines as companies have them: with a proxy, a second disk, changing addresses, and Ansible."""

import json
import re
import socket

from machines import PROJECT, eventually, shell
from machines.cluster import (
    TEMPLATE,
    assert_healthy,
    assert_note,
    assert_snapshots,
    create_cluster,
    join_command,
    start_session,
    take_snapshot,
    wait_for,
    write_note,
)
from machines.machine import SUBNET
from membership import copy_identity

UNCHANGED = "Nothing was changed"
SECOND_DISK = "/var/lib/second"
# Forwards each CONNECT request.
PROXY = """
import socket, socketserver, threading

def copy(source, target):
    while data := source.recv(65536):
        target.sendall(data)
    target.shutdown(socket.SHUT_WR)

class Tunnel(socketserver.BaseRequestHandler):
    def handle(self):
        host, port = self.request.recv(65536).split()[1].decode().split(":")
        with socket.create_connection((host, port)) as server:
            self.request.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
            threading.Thread(target=copy, args=(self.request, server)).start()
            copy(server, self.request)

socketserver.ThreadingTCPServer(("", 3128), Tunnel).serve_forever()
"""


def playbook(network):
    """Regression: `init` asked its own machine through the proxy, and a unit with a linked folder never started."""
    machines = [network.boot(store_size="2G", store_path=SECOND_DISK) for _ in range(3)]
    laptop = network.laptop
    laptop.run("ssh-keygen -q -N '' -t ed25519 -f key")
    # This proxy never answers.
    with socket.create_server((f"{SUBNET}.200", 3128)) as proxy:
        variable = f"https_proxy=http://{SUBNET}.200:3128"
        for machine in machines:
            start_sshd(machine, laptop.run("cat key.pub"))
            enable_apt(machine)
            machine.add_service_variables(variable)
            machine.environment.append(variable)
        build_package(laptop)
        laptop.write("regent.yml", (PROJECT / "deploy/ansible/regent.yml").read_text())
        laptop.write("inventory.yml", inventory(machines, variable))
        play = """ANSIBLE_HOST_KEY_CHECKING=False ANSIBLE_PIPELINING=True \\
            ansible-playbook -u root --private-key key -i inventory.yml regent.yml"""

        laptop.run(play)
        m1, m2, m3 = machines
        eventually(assert_healthy, *machines)
        start_session(m1, "thesis", m3)
        take_snapshot(m2, "thesis", "draft")
        m3.run(f"find {SECOND_DISK}/regent-agent -name note.txt | grep .")
        assert any(machine.run(f"find {SECOND_DISK}/regent-homes -name config") for machine in machines)

        processes = "systemctl show --property MainPID regent regent-agent@one; regent token list -o name"
        before = [machine.run(processes) for machine in machines]
        assert re.findall(r"changed=(\d+)", laptop.run(play)) == ["0"] * 3
        assert [machine.run(processes) for machine in machines] == before

        proxy.setblocking(False)
        try:
            raise AssertionError(f"the proxy has a connection: {proxy.accept()}")
        except BlockingIOError:
            pass

    # Regression: the programs outlived the package, and their last changes were not saved.
    write_note(m1, "thesis", "last")
    m3.run("dpkg --remove regent")
    m3.fails("pgrep -u regent-agent")
    newest = m1.json("regent home history thesis")[0]["name"]
    assert m1.run(f"regent home cp thesis@{newest}:note.txt copy >&2; cat copy") == "last"


def inventory(machines, variable):
    """Returns the shipped inventory with the values of this network."""
    text = (PROJECT / "deploy/ansible/inventory.yml").read_text()
    for number, machine in enumerate(machines, 1):
        text = text.replace(f"10.0.0.{number}", machine.address)
    text = text.replace("regent_environment: {}", f"regent_environment: {json.dumps(dict([variable.split('=')]))}")
    return text.replace("/data", SECOND_DISK)


def start_sshd(machine, key):
    machine.write("/etc/authorized_keys", key)
    machine.run("""
        mkdir -p /run/sshd; ssh-keygen -q -N '' -t ed25519 -f /etc/host_key
        systemd-run --property UMask=0077 /usr/sbin/sshd -D -f /dev/null -h /etc/host_key \\
            -o AuthorizedKeysFile=/etc/authorized_keys -o 'Subsystem=sftp internal-sftp'""")


def enable_apt(machine):
    """Gives a machine the list of the host's packages, and no sources."""
    shell(f"cp -a /var/lib/dpkg {machine.path('/var/lib')}")
    machine.run("mkdir -p /var/lib/apt/lists/partial; rm -rf /etc/apt/sources.list /etc/apt/sources.list.d/*")


def build_package(machine):
    """Writes regent.deb with the real scripts. The test's machines already have the program and the units."""
    machine.run("mkdir -p deb/DEBIAN")
    control = "Package: regent\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test"
    machine.write("deb/DEBIAN/control", control)
    for script in "postinst", "prerm", "postrm":
        machine.write(f"deb/DEBIAN/{script}", (PROJECT / "deploy/release/deb" / script).read_text())
    machine.run("chmod -R 755 deb; dpkg-deb --build deb regent.deb")


def all_machines_move(network):
    m1, m2, m3 = nodes = create_cluster(network)
    worker = network.boot()
    worker.run(join_command(m1, "--agent"))
    start_session(m1, "thesis", worker)
    take_snapshot(m1, "thesis", "draft")
    members = [(one["id"], one["since"]) for one in m1.json("regent cluster status")["members"]]
    for machine in worker, *nodes:
        machine.shut_down()
    # The first machine gets the former address of the worker, and the last one that of the second.
    for machine, host in (m1, 4), (m2, 12), (m3, 2), (worker, 14):
        machine.move_to(host)
        machine.power_on()

    eventually(m1.run, "journalctl -u regent | grep 'regent init --address'")
    m1.fails("regent init", "add --address")
    m2.fails(f"regent join {m1.address} --address {m2.address}", "first run `regent init --address")
    first = m1.attempt(f"regent init --address {m1.address} --not-a-copy")
    assert first.returncode == 0 and f"regent join {m1.address}:8000 --address" in first.stderr, first
    m2.fails(f"regent join {m1.address} --address {m2.address}", "add --not-a-copy")
    for machine in m2, m3:
        assert UNCHANGED not in machine.run(f"regent join {m1.address} --address {machine.address} --not-a-copy")
    worker.run(f"regent join {m1.url}")

    eventually(assert_healthy, *nodes)
    assert [(one["id"], one["since"]) for one in m3.json("regent cluster status")["members"]] == members
    eventually(assert_note, m2, "thesis", "draft")
    assert_snapshots(m3, "thesis", "draft")
    for machine in m2, m3, worker:
        assert UNCHANGED in machine.run(f"regent join {m1.address}")

    # The new addresses are in the log, so the cluster also returns without the first machine.
    for machine in worker, *nodes:
        machine.shut_down()
    for machine in m2, m3, worker:
        machine.power_on()
    eventually(assert_note, m2, "thesis", "draft")


def one_machine_moves(network):
    m1, m2, m3 = nodes = create_cluster(network)
    clone = network.boot()
    copy_identity(m3, clone)
    settings = clone.run("cat /etc/regent/node.toml")
    clone.fails(f"regent init --address {clone.address}", "is a copy")
    assert clone.run("cat /etc/regent/node.toml") == settings

    # Regression: a dead machine was three problems.
    start_session(m1, "thesis", m3)
    take_snapshot(m1, "thesis", "draft")
    m3.sync()
    m3.power_off()
    wait_for(m1, "regent agent get m3", '.status == "offline"')
    [problem] = [one for one in m1.json("regent cluster status")["problems"] if "session" not in one["subject"]]
    assert problem["message"].startswith("machine m3") and "regent init --address" in problem["action"], problem

    m3.move_to(13)
    m3.power_on()
    m3.run(f"echo 'backup-keep = 7' >> /etc/regent/node.toml; regent init --address {m3.address}")
    eventually(assert_healthy, *nodes)
    m3.run("grep -x 'backup-keep = 7' /etc/regent/node.toml")
    wait_for(m1, "regent cluster status", "any(.members[]; .lastBackupAt)")

    other = network.boot()
    other.run("regent init")
    m2.fails(join_command(other), "another cluster")
    m2.fails("regent init --address 127.0.0.1", "loopback")
    m2.fails(f"echo {m1.address} other >> /etc/hosts; regent init --address other", "not an address of this machine")
    m2.fails("regent init --runtime docker", "--runtime differs")
    m2.run("systemctl disable --now regent-agent@one")
    assert UNCHANGED not in m2.run("regent init")
    assert m2.run("regent init") == f"This machine already belongs to a cluster. {UNCHANGED}."


def shared_address(network):
    """Regression: `join` blamed the firewall if each virtual machine had the same address behind its default route."""
    m1, m2 = network.boot(), network.boot()
    for machine in m1, m2:
        machine.run("""
            ip link add nat type veth peer outside; ip address add 10.0.2.15/24 dev nat
            ip link set outside up; ip link set nat up; ip route replace default via 10.0.2.2""")
    assert "using the address 10.0.2.15" in m1.attempt("regent init").stderr
    m2.fails(join_command(m1), "an address of this machine", "regent init --address")
    m1.run(f"regent init --address {m1.address}")
    m2.run(join_command(m1))
    eventually(assert_healthy, m1, m2)


def services_are_checked(network):
    machine = network.boot(store_size="2G", store_path=SECOND_DISK)
    machine.run(f"ln -s {SECOND_DISK}/private/agent /var/lib/regent-agent")
    machine.fails("regent init", "nothing was changed", "link to a missing folder")
    machine.run(f"mkdir -m 700 {SECOND_DISK}/private; mkdir {SECOND_DISK}/private/agent")
    machine.fails("regent init", "nothing was changed", "Permission denied")
    machine.run(f"chmod 1777 {SECOND_DISK}/private")
    machine.fails("regent init", "nothing was changed", "other users than root can change")
    machine.run(f"chmod 755 {SECOND_DISK}/private; mount -o remount,bind,noexec {SECOND_DISK}")
    machine.fails("regent init", "nothing was changed", "noexec")
    machine.run(f"mount -o remount,bind,exec {SECOND_DISK}")

    # Only the real node reads this variable.
    machine.write("/etc/regent/node.env", "REGENT_HEARTBEAT=never")
    # Regression: systemd repeats its warning about an unknown key, which displaced the cause.
    machine.run("mkdir -p /etc/systemd/system/regent.service.d")
    machine.write("/etc/systemd/system/regent.service.d/newer.conf", "[Service]\nKeyOfNewerSystemd=yes")
    machine.fails("timeout 100 regent init", "regent.service has failed", "REGENT_HEARTBEAT")
    assert "sudo regent join" in machine.run("rm /etc/regent/node.env; regent init")
    start_session(machine, "thesis", machine)

    machine.run(f"mount -o remount,bind,noexec {SECOND_DISK}; systemctl restart regent-agent@one")
    eventually(machine.run, "regent cluster status | grep 'agent_unhealthy.*noexec'")


def drop_in_follows_the_checks(network):
    """Regression: a failed `init` left the agent with access to Docker, and a repeat did not apply a new drop-in."""
    m1, m2 = network.boot(), network.boot()
    drop_in = "/etc/systemd/system/regent-agent@.service.d/regent-machine.conf"
    m2.run("groupadd --force docker")
    m2.fails("regent init --runtime docker", "nothing was changed", "install and start Docker")
    m2.fails(f"test -e {drop_in}")

    m1.run("regent init")
    m2.run("systemd-run dockerd --storage-driver vfs --bridge none --ip-forward=false")
    eventually(m2.run, "docker version")
    join = f"{join_command(m1, '--agent')} --runtime docker"
    m2.run(join)
    assert UNCHANGED in m2.run(join)

    m2.run(f"rm {drop_in}; systemctl daemon-reload; systemctl restart regent-agent@one")
    assert UNCHANGED not in m2.run(join)
    status = "/proc/$(systemctl show --value --property MainPID regent-agent@one)/status"
    m2.run(f"grep ^Groups: {status} | grep -w $(getent group docker | cut -d: -f3)")


def agents_share_a_token(network):
    """The second agent reaches the cluster only through a proxy."""
    node, direct, outside, late = (network.boot() for _ in range(4))
    node.run("regent init")
    join = join_command(node, "--agent --uses 2")
    direct.run(join)
    assert UNCHANGED in direct.run(join)

    late.write("proxy.py", PROXY)
    late.run("systemd-run python3 /srv/proxy.py")
    node.run(f"iptables -A INPUT -s {outside.address} -j REJECT")
    outside.fails(join, "nothing was changed")
    outside.run("mkdir /etc/systemd/system/regent-agent@.service.d")
    drop_in = f"[Service]\nEnvironment=HTTPS_PROXY=http://{late.address}:3128"
    outside.write("/etc/systemd/system/regent-agent@.service.d/override.conf", drop_in)
    outside.run(f"systemctl daemon-reload; {join}")
    start_session(node, "thesis", outside)
    late.fails(join, "was used or has expired")


def drift(network):
    """Regression: a drain stopped a session that no other machine could run, and the status had seen no problem."""
    m1, m2 = network.boot(), network.boot()
    install = "ln -s /bin/true /usr/local/bin/special"
    m1.run(f"{install}; regent init")
    template = {"metadata": {"name": "special"}, "spec": {**TEMPLATE["spec"], "requires": ["special"]}}
    m1.run("regent template apply -f -", json.dumps(template))
    m1.run("regent session create special --name desk --home desk --wait")
    joined = m2.attempt(join_command(m1))
    assert joined.returncode == 0 and "sudo regent template install special" in joined.stderr, joined

    wait_for(m1, "regent cluster status", 'any(.problems[]; .code == "sessions_cannot_move")')
    m1.fails("regent agent drain m1 --deadline 0s", "nothing was stopped", "m2: special is not installed")
    assert m1.json("regent agent get m1")["scheduling"] == "eligible"
    m2.run(install)
    eventually(assert_healthy, m1, m2)
    m1.run("regent agent drain m1 --deadline 0s --wait")
    wait_for(m1, "regent session get desk", '.agentId == "m2" and .state == "running"')
