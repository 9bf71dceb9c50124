//! `deploy/systemd`: a node and an agent as services of a real systemd, installed with the commands of the manual.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use regent_harness::{eventually, regent};
use serde_json::Value;

use crate::engines::deployment::{deploy, manual_commands};

/// Environment of the manual's commands. `editor` does nothing, because the settings need no change.
const PRELUDE: &str = "cd /tmp
export PATH=$PATH:/usr/local/bin HOME=/tmp XDG_CONFIG_HOME=/dev/null
editor() { test -f $1; }
";

/// A container with its own systemd. It ends when the value is dropped.
struct Machine {
    pid: String,
    script: Child,
    /// Standard input of the script. Closing it ends the machine.
    control: Option<ChildStdin>,
    _folder: tempfile::TempDir,
}

impl Drop for Machine {
    /// Waits for the script before the folder is deleted, because the script needs the folder for its cleanup.
    fn drop(&mut self) {
        drop(self.control.take());
        let _ = self.script.wait();
    }
}

impl Machine {
    /// Starts a machine. Panics if this host cannot run one.
    fn start() -> Self {
        let folder = tempfile::Builder::new()
            .prefix("regent-systemd")
            .tempdir()
            .unwrap();
        let mut script =
            Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/support/systemd/machine.sh"))
                .arg(folder.path())
                .arg(regent())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap();
        let mut pid = String::new();
        let output = script.stdout.take().expect("it is piped");
        BufReader::new(output).read_line(&mut pid).unwrap();
        if pid.is_empty() {
            let mut error = String::new();
            let mut errors = script.stderr.take().expect("it is piped");
            errors.read_to_string(&mut error).unwrap();
            panic!("this test needs root and systemd: {error}");
        }
        Self {
            pid: pid.trim().to_owned(),
            control: script.stdin.take(),
            script,
            _folder: folder,
        }
    }

    /// Runs a shell script in the machine. Returns its output, or all output with errors if it fails.
    fn run(&self, script: &str, input: &[u8]) -> Result<String, String> {
        let mut child = Command::new("nsenter")
            .args(["--target", &self.pid, "--all", "--root", "--wd", "--"])
            // The timeout turns a command that hangs into an error that names it.
            .args(["timeout", "180", "sh", "-euc", &format!("{PRELUDE}{script}")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().expect("it is piped");
        stdin.write_all(input).unwrap();
        drop(stdin);
        let output = child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&[output.stdout, output.stderr].concat()))
        }
    }

    fn sh(&self, script: &str) -> String {
        self.run(script, &[]).unwrap_or_else(|error| {
            let journal = self.run("journalctl --no-pager --lines 100", &[]);
            panic!("{script}\n{error}\n{}", journal.unwrap_or_else(|error| error))
        })
    }

    /// Copies a file of `deploy/systemd` to the machine.
    fn copy_file(&self, name: &str) {
        let file = std::fs::read(deploy("systemd").join(name)).unwrap();
        self.run(&format!("cat > 'deploy/systemd/{name}'"), &file)
            .unwrap();
    }

    /// Returns a property of a unit.
    fn property(&self, unit: &str, property: &str) -> String {
        self.sh(&format!("systemctl show --value --property {property} {unit}"))
    }

    /// Runs a `regent` command and parses its JSON output.
    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.sh(&format!("regent {command} --output json"))).unwrap()
    }
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn systemd_runs_a_node_and_an_agent() {
    let machine = Machine::start();
    machine.sh("mkdir -p deploy/systemd; ln -s /usr/local/bin/regent .");
    for file in ["regent.service", "regent-agent@.service"] {
        machine.copy_file(file);
    }
    machine.sh("ip address add 10.0.0.1/32 dev lo");
    machine.sh(&manual_commands("install-systemd.md", "## From the archive", 0));
    machine.sh("regent init --address 10.0.0.1 --name one");

    // `systemctl restart` returns only when the node serves.
    machine.sh(
        "echo 'session-domain = \"apps.example.org\"' >> /etc/regent/node.toml
        systemctl restart regent; regent cluster status",
    );
    assert_eq!(machine.property("regent", "ActiveState"), "active");
    assert_eq!(machine.property("regent", "StatusText"), "serving");
    let first = machine.property("regent", "MainPID");
    let status = machine.sh(&format!("cat /proc/{first}/status"));
    let user = machine.sh("id -u regent");
    let has = |line: &str| {
        status
            .lines()
            .any(|one| one.split_whitespace().eq(line.split_whitespace()))
    };
    for line in [
        &format!("Uid: {user} {user} {user} {user}")[..],
        // Only CAP_NET_BIND_SERVICE.
        "CapEff: 0000000000000400",
        "CapBnd: 0000000000000400",
        "NoNewPrivs: 1",
        "Seccomp: 2",
    ] {
        assert!(has(line), "no {line:?} in {status}");
    }
    assert_eq!(machine.sh("stat -c '%U %a' /var/lib/regent"), "regent 700");

    machine.sh("systemctl reload regent");
    eventually("the check of the certificates", || async {
        let journal = machine.sh("journalctl --no-pager --unit regent");
        journal.contains("certificates are unchanged").then_some(())
    })
    .await;
    assert_eq!(machine.property("regent", "MainPID"), first);

    machine.sh("systemctl restart regent; regent cluster status");
    let second = machine.property("regent", "MainPID");
    assert_ne!(first, second);
    // systemd restarts a killed node.
    machine.sh("systemctl kill --signal KILL regent");
    eventually("the restart", || async {
        let again = machine.property("regent", "NRestarts") == "1";
        (again && machine.property("regent", "ActiveState") == "active").then_some(())
    })
    .await;
    machine.sh("regent cluster status");

    // A session of the process runtime keeps running while its agent restarts, and the new agent finds it.
    let before = leader_elected(&machine, 0).await;
    let created = machine.json("session create demo --wait");
    let name = created["name"].as_str().unwrap();
    let url = format!("https://{name}.apps.example.org:8000/");
    assert_eq!(created["status"]["url"], url);
    assert!(read_page(&machine, &created).contains(name));
    assert_eq!(machine.json("agent get one")["isolation"], "sandbox");
    let secrets = "/var/lib/regent-agent/agent.token /var/lib/regent-agent/fence.json";
    let inside =
        format!("regent session exec {name} -- sh -c 'echo read; cat {secrets} 2> /dev/null | wc -c'");
    assert_eq!(machine.sh(&inside), "read\n0");
    let program = format!("cut -d ' ' -f 22 /proc/{}/stat", created["metadata"]["pid"]);
    let started = machine.sh(&program);
    machine.sh("systemctl restart regent-agent@one");
    leader_elected(&machine, before).await;
    assert_eq!(machine.sh(&program), started, "the process was restarted");
    let session = machine.json(&format!("session get {name}"));
    assert_eq!(
        (&session["state"], &session["generation"]),
        (&"running".into(), &1.into())
    );
    machine.sh(&format!("regent session delete {name}"));
    eventually("the process to end", || async {
        machine.run(&program, &[]).is_err().then_some(())
    })
    .await;

    recover_cluster(&machine);
    for unit in ["regent-agent@one", "regent"] {
        machine.sh(&format!("systemctl stop {unit}"));
        assert_eq!(machine.property(unit, "ActiveState"), "inactive");
        assert_eq!(machine.property(unit, "Result"), "success");
        assert_eq!(machine.property(unit, "ExecMainStatus"), "0");
    }
}

/// Returns the page of a session, requested through the node.
fn read_page(machine: &Machine, session: &Value) -> String {
    let port = &session["metadata"]["port"];
    machine.sh(&format!(
        "regent session port-forward {} 18080:{port} > forwarded &
trap 'kill $!' EXIT
until grep -q forwarding forwarded; do sleep 0.1; done
bash -c 'exec 3<> /dev/tcp/127.0.0.1/18080; printf \"GET / HTTP/1.0\\r\\n\\r\\n\" >&3; cat <&3'",
        session["name"].as_str().unwrap()
    ))
}

/// Recovers a new cluster from the remaining data folder with the commands of the manual.
fn recover_cluster(machine: &Machine) {
    let old = machine.json("cluster status");
    machine.sh(&manual_commands("recovery.md", "### With systemd", 0));
    assert_eq!(machine.property("regent", "ActiveState"), "active");
    assert_eq!(machine.sh("stat -c '%U %a' /var/lib/regent"), "regent 700");
    let new = machine.json("cluster status");
    assert_ne!(new["clusterId"], old["clusterId"]);
    assert_eq!(new["formerClusterIds"][0], old["clusterId"]);
    assert_eq!(machine.json("agent get one")["agentId"], "one");
}

/// Waits until the agent has a leader with a newer token than `token`. Returns the new token.
async fn leader_elected(machine: &Machine, token: u64) -> u64 {
    eventually("a leader of the agent", || async {
        let agent = machine.json("agent get one");
        let now = agent["token"].as_u64()?;
        (agent["status"] == "online" && now > token).then_some(now)
    })
    .await
}
