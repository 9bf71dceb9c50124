//! Opens the data folder, the backup, the store and the machine of every release in `tests/blackbox/frozen`, and expects the
//! records and files of that release. The script `freeze.sh` in that folder describes the files.
//!
//! No node starts on the files in `format-1`, but a restore takes them.

mod format_1;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use regent_client::Client;
use regent_harness::tls::{run, text};
use regent_harness::{
    end_processes_mentioning, eventually_matches, eventually_or, free_address, lifeline, regent_command,
    restrict, timeouts, unpack,
};
use regent_types::save::list::FileList;
use serde_json::Value;
use tempfile::TempDir;

/// API token of the admin in all frozen files. It does not expire.
const TOKEN: &str = "frozen-token-of-the-admin";

/// The node is one of two voters. Without a quorum it proposes nothing, so no record expires.
#[tokio::test]
async fn data_folder_of_every_release_is_read() {
    for release in startable_releases() {
        let mut node = Node::new();
        unpack(&release.join("data.tar.gz"), node.folder.path());
        node.start();
        node.expect(&release.join("data.json")).await;
    }
}

#[tokio::test]
async fn backup_of_every_release_is_restored() {
    for release in releases() {
        let mut node = Node::new();
        node.restore(&release);
        node.start();
        node.expect(&release.join("restored.json")).await;
    }
}

/// No save has the file, so it can come only from the data folder of the agent.
#[tokio::test]
async fn machine_of_every_release_starts_with_its_home() {
    for release in startable_releases() {
        let mut machine = Machine::unpack(&release);
        machine.start().await;
        machine.stdout("session create plain --name reader --user admin --home kept --wait");
        assert_eq!(
            machine.stdout("session exec reader -- cat unsaved.txt"),
            "local\n"
        );

        let token = machine.read("join-token");
        let refused = machine.output(&format!("join {token} --no-agent --dir second"));
        assert!(
            text(&refused.stderr).contains("admits only an agent"),
            "{refused:?}"
        );
    }
}

/// The backup has only the home `deleted`. Its tombstone and the other homes are in the store.
#[tokio::test]
#[ignore = "variation"]
async fn store_of_every_release_returns_its_homes() {
    for release in releases() {
        let mut machine = Machine::unpack(&release);
        // Nodes read the lists only in the background.
        let folders = entries(&machine.file("homes")).map(|path| path.join("lists"));
        let lists: Vec<_> = folders
            .filter(|path| path.is_dir())
            .flat_map(|path| entries(&path))
            .collect();
        assert!(!lists.is_empty(), "the store has no list");
        for list in lists {
            assert!(
                FileList::parse(&fs::read(&list).unwrap()).is_some(),
                "{}",
                list.display()
            );
        }

        for lost in ["node", "agent"] {
            fs::remove_dir_all(machine.file(lost)).unwrap();
        }
        machine.restore();
        machine.start().await;
        machine
            .wait_for("home list -o json", |homes| {
                homes.contains(r#""kept""#) && homes.contains("trashed~") && !homes.contains(r#""deleted""#)
            })
            .await;
        // The cluster refuses this until it has read the whole store.
        machine
            .wait_for("home undelete trashed --user admin", |_| true)
            .await;
        for (save, content) in [("kept@first", "first\n"), ("trashed@second", "second\n")] {
            machine.stdout(&format!("home cp {save}:saved.txt . --user admin"));
            assert_eq!(machine.read("saved.txt"), content);
        }
    }
}

fn releases() -> Vec<PathBuf> {
    let paths = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/blackbox/frozen"));
    let releases: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty(), "tests/blackbox/frozen has no release");
    releases
}

fn startable_releases() -> impl Iterator<Item = PathBuf> {
    releases().into_iter().filter(|path| *path != format_1::folder())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

/// A node with the data folder `data` in a temporary folder. It is killed when it is dropped.
struct Node {
    folder: TempDir,
    http: String,
    peer: String,
    process: Option<Child>,
}

impl Node {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            http: free_address(),
            peer: free_address(),
            process: None,
        }
    }

    fn url(&self) -> String {
        format!("http://{}", self.http)
    }

    fn restore(&self, release: &Path) {
        let mut command = regent_command();
        command
            .args(["cluster", "restore"])
            .arg(release.join("state.backup"))
            .args(["--recovery-key-file", "-"])
            .stdin(File::open(release.join("recovery-key")).unwrap())
            .args(["--data", "data", "--node-id", "1", "--peer", &self.peer])
            .args(["--http", &self.url(), "--keep-tokens", "--old-cluster-is-dead"]);
        let output = command.current_dir(self.folder.path()).output().unwrap();
        assert!(output.status.success(), "{command:?}: {output:?}");
    }

    fn start(&mut self) {
        let secret = self.folder.path().join("secret");
        fs::write(&secret, "frozen-secret-of-the-cluster").unwrap();
        restrict(&secret);
        let process = regent_command()
            .current_dir(self.folder.path())
            .args(["server", "--node-id", "1", "--data", "data"])
            .args(timeouts::LONG_ELECTION)
            .args(["--http", &self.http, "--peer", &self.peer])
            .args(["--members", &format!("1={}", self.peer)])
            .args(["--cluster-secret-file", "secret", "--lifeline", &lifeline()])
            .stdin(Stdio::null())
            .stderr(File::create(self.folder.path().join("log")).unwrap())
            .spawn();
        self.process = Some(process.unwrap());
    }

    /// Requests each path in a file, and compares the response with the one in the file.
    async fn expect(&self, file: &Path) {
        let responses = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        self.expect_responses(file, &responses).await;
    }

    async fn expect_responses(&self, file: &Path, responses: &Value) {
        regent_tls::install_provider();
        let client = Client::new([self.url()], Some(TOKEN.to_owned())).unwrap();
        let log = || fs::read_to_string(self.folder.path().join("log")).unwrap();
        // Until openraft has started, the node reports term 0, and the voters of its command line.
        eventually_or("the start of openraft", &log, || async {
            (client.cluster().await.ok()?.term > 0).then_some(())
        })
        .await;
        for (path, expected) in responses.as_object().unwrap() {
            let url = format!("/api/v1/{path}");
            let actual: Value = eventually_or(&url, &log, || async {
                let (status, text) = client.get_text(&url).await.ok()?;
                (status == 200).then(|| serde_json::from_str(&text).unwrap())
            })
            .await;
            assert_contains(&format!("{}: {path}", file.display()), &actual, expected);
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A machine of `regent init` in a temporary folder. Its processes are killed when it is dropped.
struct Machine {
    folder: TempDir,
    http: String,
    peer: String,
    processes: Vec<Child>,
}

impl Machine {
    fn unpack(release: &Path) -> Self {
        let machine = Self {
            folder: tempfile::tempdir().unwrap(),
            http: free_address(),
            peer: free_address(),
            processes: Vec::new(),
        };
        unpack(&release.join("machine.tar.gz"), machine.folder.path());
        for name in ["node.toml", "agent.toml", "client/regent/contexts.json"] {
            let content = machine
                .read(name)
                .replace("@FOLDER@", machine.folder.path().to_str().unwrap())
                .replace("@HTTP@", &machine.http)
                .replace("@PEER@", &machine.peer);
            fs::write(machine.file(name), content).unwrap();
        }
        machine
    }

    fn restore(&self) {
        let printed = self.stdout(&format!(
            "cluster restore old.backup --recovery-key-file recovery-key --data node --node-id 1 --peer {} --http https://{} \
             --keep-tokens --old-cluster-is-dead",
            self.peer, self.http
        ));
        // Regression: the printed command failed, because it named no CA.
        assert!(printed.contains(" --ca-file "), "{printed}");
    }

    /// Starts the node and the agent, and waits until the agent is online.
    async fn start(&mut self) {
        self.spawn(
            "node.log",
            &format!("server --config node.toml {}", timeouts::LONG_ELECTION.join(" ")),
        );
        self.wait_for("agent list -o json", |agents| agents.contains(r#""offline""#))
            .await;
        // The sandbox needs tools.
        self.spawn(
            "agent.log",
            "agent run --config agent.toml --isolation none --disk-reserve 1Mi",
        );
        self.wait_for("agent list -o json", |agents| agents.contains(r#""online""#))
            .await;
    }

    fn spawn(&mut self, log: &str, line: &str) {
        let process = self
            .command(line)
            .args(["--lifeline", &lifeline()])
            .stdin(Stdio::null())
            .stderr(File::create(self.file(log)).unwrap())
            .spawn();
        self.processes.push(process.unwrap());
    }

    /// Repeats a command until it succeeds with the expected output.
    async fn wait_for(&self, line: &str, is_expected: impl Fn(&str) -> bool) {
        let read = async || self.output(line);
        eventually_matches(line, read, |output| {
            output.status.success() && is_expected(&text(&output.stdout))
        })
        .await;
    }

    /// Runs a command that must succeed.
    fn stdout(&self, line: &str) -> String {
        let output = self.output(line);
        assert!(output.status.success(), "{line}: {output:?}");
        text(&output.stdout)
    }

    fn output(&self, line: &str) -> Output {
        run(&mut self.command(line))
    }

    /// Returns a command that uses the frozen login.
    fn command(&self, line: &str) -> Command {
        let mut command = regent_command();
        command
            .args(line.split_whitespace())
            .current_dir(self.folder.path())
            .env("XDG_CONFIG_HOME", self.file("client"));
        command
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        end_processes_mentioning(&self.folder.path().to_string_lossy());
        if std::thread::panicking() {
            for log in ["node.log", "agent.log"] {
                eprintln!(
                    "--- {log}\n{}",
                    fs::read_to_string(self.file(log)).unwrap_or_default()
                );
            }
        }
    }
}

/// Compares two values. Objects may have further fields, which later versions add.
fn assert_contains(place: &str, actual: &Value, expected: &Value) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, expected) in fields {
                assert_contains(&format!("{place}.{name}"), &actual[name], expected);
            }
        }
        (Value::Array(actual), Value::Array(expected)) if actual.len() == expected.len() => {
            for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_contains(&format!("{place}[{index}]"), actual, expected);
            }
        }
        _ => assert_eq!(actual, expected, "{place}"),
    }
}
