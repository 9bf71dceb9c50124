//! Opens the data folder and the backup of every release in `tests/blackbox/frozen`, and compares the responses of the API with
//! those of that release. The script `freeze.sh` in that folder describes the files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use regent_client::Client;
use regent_harness::{eventually_or, free_address, lifeline, regent_command, restrict, timeouts, unpack};
use serde_json::Value;
use tempfile::TempDir;

/// API token of the admin in all frozen files. It does not expire.
const TOKEN: &str = "frozen-token-of-the-admin";

/// The node is one of two voters. Without a quorum it proposes nothing, so no record expires.
#[tokio::test]
async fn data_folder_of_every_release_is_read() {
    for release in releases() {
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
        node.run(
            regent_command()
                .args(["cluster", "restore"])
                .arg(release.join("state.backup"))
                .args(["--recovery-key-file", "-"])
                .stdin(std::fs::File::open(release.join("recovery-key")).unwrap())
                .args(["--data", "data", "--node-id", "1", "--peer", &node.peer])
                .args(["--http", &node.url(), "--keep-tokens", "--old-cluster-is-dead"]),
        );
        node.start();
        node.expect(&release.join("restored.json")).await;
    }
}

fn releases() -> Vec<PathBuf> {
    let items = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/blackbox/frozen")).unwrap();
    let paths = items.map(|item| item.unwrap().path());
    let releases: Vec<PathBuf> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty(), "tests/blackbox/frozen has no release");
    releases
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

    /// Runs a command in the temporary folder. It must succeed.
    fn run(&self, command: &mut Command) {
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
        regent_tls::install_provider();
        let client = Client::new([self.url()], Some(TOKEN.to_owned())).unwrap();
        let responses: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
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
