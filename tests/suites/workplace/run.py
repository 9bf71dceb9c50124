"""The suite `workplace`: a working day in Chromium, on machines from `regent init`. Usage, as root: run.py REGENT

This file causes the events and checks the files. browser.mjs has the user's steps, and leaves screenshots in target/tmp/workplace.
"""

import json
import re
import subprocess
import sys
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import packages
from machines import PROJECT, cases, eventually, shell
from machines.cluster import assert_healthy, create_cluster, wait_for
from machines.machine import SUBNET

PASSWORD = "a password for the tests"
SESSION = "anna-workspace"
PROGRAMS = "code-server", "jupyter", "micromamba", "selkies", "workspace"
# Uses one package from each of pip, npm and micromamba.
GREETINGS = "python -m greeting; npm-greeting; mamba-greeting"


def working_day(network):
    share_programs(network)
    nodes = create_cluster(network)
    set_up(nodes, network.laptop)

    with name_server(network, nodes), closing(Browser()) as browser:
        day = Day(nodes, network.laptop, browser)
        for step in (
            day.morning,
            day.long_output,
            day.attack,
            day.pause,
            day.silent_node,
            day.restart,
            day.night,
            day.drain,
            day.destroyed_machine,
            day.evening,
        ):
            print(f"   {step.__name__}")
            try:
                step()
            except AssertionError:
                (network.folder / "session.log").write_text(
                    network.laptop.run(f"regent session logs {SESSION} || true")
                )
                raise


def share_programs(network):
    for name in PROGRAMS:
        shell(f"cp -al /opt/{name} {network.shared} || cp -a /opt/{name} {network.shared}")
    packages.write(network.shared / "packages")


def set_up(nodes, laptop):
    first = nodes[0]
    first.run(
        "regent cluster browser-access set --console-url https://regent.corp.test --session-domain sessions.test --trial"
    )
    # The night is short.
    template = (PROJECT / "deploy/templates/workspace.yaml").read_text()
    template = re.sub(r"  icon: .*\n", "", template).replace("stopAfter: 12h", "stopAfter: 1m")
    # No scheduled save may rescue the text that the destroyed machine takes along.
    first.run("regent template apply -f -", f"{template}  saveInterval: 1h\n")
    first.run("regent user create anna --password-file -", PASSWORD)
    laptop.write("ca.pem", first.run("regent cluster ca"))
    laptop.run(
        f"regent login anna --url {','.join(node.url for node in nodes)} --ca-file ca.pem --password-file -", PASSWORD
    )
    laptop.run("regent ssh-config > ssh_config")


@contextmanager
def name_server(network, nodes):
    """Resolves the console and the sessions to all nodes."""
    settings = network.folder / "resolv.conf"
    settings.write_text(f"nameserver {SUBNET}.200\n")
    shell(f"mount --bind {settings} /etc/resolv.conf")
    addresses = [f"--address=/test/{node.address}" for node in nodes]
    flags = "--keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --local=/#/"
    with subprocess.Popen(["/usr/sbin/dnsmasq", *flags.split(), *addresses]) as server:
        try:
            yield
        finally:
            server.kill()


class Browser:
    def __init__(self):
        script = Path(__file__).with_name("browser.mjs")
        self.process = subprocess.Popen(["node", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __call__(self, step, *arguments):
        print(json.dumps([step, *arguments]), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer == "done\n", f"{step}{arguments} has failed"

    def close(self):
        self.process.communicate()


class Day:
    def __init__(self, nodes, laptop, browser):
        self.nodes = nodes
        self.laptop = laptop
        self.browser = browser

    def ssh(self, script):
        return self.laptop.run(f"ssh -F ssh_config {SESSION}.regent 'sh -e'", script)

    def host(self):
        name = self.laptop.json(f"regent session get {SESSION}")["agentId"]
        return next(node for node in self.nodes if node.name == name)

    def other(self):
        host = self.host()
        return next(node for node in self.nodes if node != host)

    def wait_until(self, condition):
        wait_for(self.laptop, f"regent session get {SESSION}", condition)

    def morning(self):
        self.browser("start", PASSWORD)
        assert not self.ssh("pgrep -a 'jupyter|node|Xvfb' || true"), "a tool runs before its first visit"
        self.browser("terminal", "git -c safe.directory='*' clone -q /opt/packages/project.bundle project")
        # Regression: each of these kept the tools from starting.
        self.ssh("echo 'export PORT=3000 PATH=/usr/bin:/bin EDITOR=ed; umask 027' > .profile")
        self.browser("openNotebook")
        self.browser("compute", "!echo editor-$EDITOR-$(umask)", "editor-ed-0027")
        assert not self.ssh("grep -ls EDITOR /tmp/tool.*/* || true"), "a tool leaves its variables in a file"
        self.ssh("rm .profile")
        self.browser("compute", "x = 41", "")
        print(
            f"   with JupyterLab and a kernel: {self.laptop.json(f'regent session top {SESSION}')[0]['memoryBytes'] >> 20} MiB"
        )

        self.ssh("""
            pip install -q --no-index /opt/packages/*.whl
            pip install -q --no-index --target /tmp/elsewhere /opt/packages/*.whl
            npm install -g --offline --no-audit --no-fund /opt/packages/npm-greeting.tgz
            micromamba install -qy --offline /opt/packages/*.tar.bz2""")
        self.browser("compute", "import greeting", "pip")
        self.browser("compute", "!npm-greeting; mamba-greeting", "npm\nmamba")
        self.browser("compute", f"!bash -lc '{GREETINGS}'", "pip\nnpm\nmamba")
        self.assert_packages()

        # Otherwise the editor would save her text before each event.
        settings = ".local/share/code-server/User"
        self.ssh(f"""mkdir -p {settings}; echo '{{"files.autoSave": "off"}}' > {settings}/settings.json""")
        self.ssh("echo over ssh >> project/notes.txt")
        self.ssh("echo 'exec sh' > .profile")
        self.browser("openEditor", "notes.txt")
        self.ssh("rm .profile")
        self.browser("editorShows", "over ssh")
        self.write_and_save("morning")

        self.laptop.run("regent home snapshot workspace morning")
        self.ssh("rm project/data.csv; echo newer > project/README.md")
        self.browser("putBack", "morning")
        assert self.ssh("cd project; cat data.csv README.md README.restored.md; ls -A | grep -c .").split() == [
            "a,b",
            "newer",
            "first",
            "5",
        ]

    def assert_packages(self):
        for run in f"regent session exec {SESSION} -- sh -c", f"regent ssh {SESSION} --":
            assert self.laptop.run(f"{run} '{GREETINGS}'").split() == ["pip", "npm", "mamba"]

    def write_and_save(self, word):
        self.browser("write", word)
        self.save(word)

    def save(self, word):
        self.browser("save")
        eventually(self.ssh, f"grep -q {word} project/notes.txt; grep -q {word} Untitled.ipynb")

    def long_output(self):
        self.browser("scrollsBack")

    def attack(self):
        """A page in the desktop's browser tries the ports of all tools."""
        self.browser("openDesktop")
        self.ssh("cp /opt/packages/attack.py .; python attack.py > /tmp/attack.log 2>&1 &")
        self.ssh(
            "DISPLAY=:0 chromium --no-sandbox --user-data-dir=/tmp/profile --no-first-run http://localhost:3000 > /dev/null 2>&1 &"
        )
        assert eventually(self.ssh, "grep -m 1 '^reached' /tmp/attack.log") == "reached []"
        self.browser("closeDesktop")
        self.ssh("pkill chromium; pkill -f attack.py; pkill -F /tmp/desktop-of-*.pid")

    def survives(self, word, event):
        self.browser("write", word)
        event()
        self.browser("continues", word)
        self.save(word)

    def ends(self, word, event, cause, lost_file=None):
        self.browser("write", word)
        event()
        self.browser("isTold", word, cause, lost_file)
        self.save(word)
        self.browser("newKernel")

    def pause(self):
        def event():
            self.laptop.run(f"regent session hibernate {SESSION} --wait")
            self.browser("sleeps")

        self.survives("lunch", event)

    def silent_node(self):
        """The tabs may use any node but that of the session's own machine, whose silence would be another event."""
        host = self.host()
        host.run("iptables -I INPUT -p tcp --dport 443 -j REJECT --reject-with tcp-reset")
        self.browser("continues", "lunch")
        peers = Counter(re.findall(r"([\d.]+):443", shell("ss -Htn state established 'dport = :443'")))
        node = max((node for node in self.nodes if node != host), key=lambda node: peers[node.address])
        self.survives("silence", node.cut_off)
        node.connect()
        host.run("iptables -F INPUT")
        eventually(assert_healthy, *self.nodes)

    def restart(self):
        def event():
            for node in self.nodes:
                node.run("systemctl restart regent regent-agent@one")

        self.survives("upgrade", event)
        eventually(assert_healthy, *self.nodes)

    def night(self):
        def event():
            self.laptop.run(f"regent session hibernate {SESSION} --wait")
            self.wait_until('.sleep == "stopped"')
            self.browser("sleeps")

        self.ends("night", event, "stopped")

    def drain(self):
        host, other = self.host(), self.other()

        def event():
            other.run(f"regent agent drain {host.name} --deadline 1h")
            self.browser("notice", "being drained")
            other.run(f"regent agent drain {host.name} --deadline 1s --wait")

        self.ends("maintenance", event, "moved to agent")
        other.run(f"regent agent uncordon {host.name}")
        self.assert_packages()

    def destroyed_machine(self):
        host, other = self.host(), self.other()
        self.laptop.run("regent home snapshot workspace evening")
        eventually(assert_healthy, *self.nodes)
        self.write_and_save("unlucky")
        # Regression: the reload of the editor replaced text that it had saved.
        self.browser("saveAndClose", "README.md", "precious")
        self.ssh("grep -q precious project/README.md")

        def event():
            host.power_off()
            self.browser("notice", "Continue from the last save")
            self.laptop.fails(f"regent ssh {SESSION} true", f"regent session restart {SESSION} --from-save")
            other.run(f"regent agent lost {host.name}")

        self.ends("outage", event, "save", lost_file="README.md")
        eventually(self.ssh, "grep -q precious project/README.md")
        self.ssh("grep -q unlucky project/notes.txt; grep -q unlucky Untitled.ipynb")
        self.assert_packages()

    def evening(self):
        """Regression: a colleague took the name, and with it the data that her browser had stored."""
        node = self.host()
        self.laptop.run(f"regent session delete {SESSION} --wait")
        node.fails(f"regent session create workspace --name {SESSION}", "belongs to another user")
        self.laptop.run(f"regent session create workspace --name {SESSION}")


if __name__ == "__main__":
    cases.main(working_day)
