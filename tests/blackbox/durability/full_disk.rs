//! Test with a full disk: the data folder of one node is on a file system of a few megabytes.
//!
//! The node must stop and name the full folder. Writes that it could not store must not count, and the other
//! nodes must not be affected. After the file system was enlarged, the node must start again.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use regent_harness::{Dev, eventually, is_alive};
use regent_types::template::Manifest;
use rustix::process::Signal;
use serde_json::json;

use crate::durability::failing_sync::ends;
use crate::durability::ledger::{Ledger, Outcome, same_digest_everywhere, serves};

/// Index of the node with the small disk.
const SMALL: usize = 2;
/// Initial and enlarged size of the small file system in bytes.
const ROOM: u64 = 4 << 20;
const MORE_ROOM: u64 = 64 << 20;
/// Number of acknowledged writes before and after the fault.
const WRITES: usize = 20;

#[tokio::test]
#[ignore = "needs root"]
async fn node_stops_on_full_disk_and_returns_with_more_space() {
    let folder = tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap();
    let data = folder.path().join(format!("node-{}", SMALL + 1));
    let mount = Tmpfs::mount(&data, ROOM);
    let mut dev = Dev::start_in(folder, &[]);
    let ledger = Ledger::new(&dev);
    ledger.write_some(&[0, 1, 2], WRITES).await;

    // Fill the disk with large entries while other clients write small ones.
    let load = ledger.load(&[0, 1, 2]);
    fill(&dev).await;
    let message = ends(&dev, SMALL).await;
    assert!(
        message.contains(data.to_str().unwrap()),
        "the message does not name the folder: {message}"
    );
    assert!(
        message.contains("No space left on device"),
        "the message does not contain the cause: {message}"
    );
    ledger.more(WRITES).await;
    load.end().await;
    ledger.check(&dev, &[0, 1]).await;

    // After a restart on the full disk the node must fail again, either immediately or when it has used the
    // remaining space.
    dev.restart_node(SMALL);
    serves_or_ended(&dev).await;
    fill(&dev).await;
    let message = last_log_line(&dev, SMALL);
    assert!(
        message.contains(data.to_str().unwrap()),
        "the message does not name the folder: {message}"
    );
    assert!(
        message.contains("No space left on device"),
        "the message does not contain the cause: {message}"
    );

    // The failed node does not count: without another node there is no quorum.
    dev.kill_node(1);
    for _ in 0..WRITES {
        assert_ne!(ledger.write(0).await, Outcome::Acknowledged);
    }

    mount.grow(MORE_ROOM);
    dev.restart_node(SMALL);
    serves(&dev, SMALL).await;
    ledger.write_some(&[0, SMALL], WRITES).await;
    ledger.check(&dev, &[0, SMALL]).await;
    dev.restart_node(1);
    serves(&dev, 1).await;
    ledger.check(&dev, &[0, 1, 2]).await;
    same_digest_everywhere(&dev, &ledger).await;

    // The file system must be unmounted before the folder can be removed.
    let folder = dev.end(Signal::TERM);
    drop(mount);
    folder.close().unwrap();
}

/// Regression: a node with a quarter of its disk free stopped for a snapshot that it did not need.
#[tokio::test]
#[ignore = "needs root"]
async fn snapshot_that_does_not_fit_stops_no_node() {
    let folder = tempfile::Builder::new().prefix("regent-test-").tempdir().unwrap();
    // The log of a new cluster does not fill its own disk, so only the snapshots get a small one.
    let mut dev = Dev::start_in(folder, &["--nodes", "1"]);
    dev.kill_node(0);
    let snapshots = dev.file.nodes[0].data.join("snapshots");
    std::fs::remove_dir(&snapshots).unwrap();
    let mount = Tmpfs::mount(&snapshots, 256 << 10);
    dev.restart_node(0);
    serves(&dev, 0).await;

    let client = dev.client();
    let send = async || {
        let random: String = (0..160_000).map(|_| rand::random_range('a'..='p')).collect();
        let command = json!({ "action": "keep", "payload": random });
        dev.api(0).post("agents/away/commands", command).await.is(202);
    };
    dev.api(0).agent(json!({ "agentId": "away" })).await;
    for _ in 0..5 {
        send().await;
    }
    let lacks_room = async || {
        let problems = client.cluster().await.unwrap().problems;
        problems
            .iter()
            .any(|problem| problem.code == "snapshot_lacks_room")
    };
    eventually("the request for room", || async {
        lacks_room().await.then_some(())
    })
    .await;
    send().await;

    mount.grow(MORE_ROOM);
    eventually("a snapshot", || async { (!lacks_room().await).then_some(()) }).await;
    assert_ne!(std::fs::read_dir(&snapshots).unwrap().count(), 0);
    let folder = dev.end(Signal::TERM);
    drop(mount);
    folder.close().unwrap();
}

/// Waits until the node with the small disk serves requests or has stopped.
async fn serves_or_ended(dev: &Dev) {
    eventually("service or end of the node on the full disk", || async {
        let ended = !is_alive(dev.file.nodes[SMALL].pid);
        (ended || dev.client_of(SMALL).readyz().await.is_ok()).then_some(())
    })
    .await;
}

/// Writes large entries through another node until the node with the small disk has stopped.
async fn fill(dev: &Dev) {
    let client = dev.client_of(0);
    let argument = "x".repeat(8_000);
    for number in 0.. {
        if !is_alive(dev.file.nodes[SMALL].pid) {
            return;
        }
        assert!(number < 10 * ROOM / 50_000, "the disk should be full by now");
        let manifest: Manifest = serde_json::from_value(json!({
            "metadata": { "name": "large" },
            "spec": {
                "command": ["sleep"], "args": vec![argument.as_str(); 7], "env": [{ "name": "N", "value": number.to_string() }],
                "defaultResources": { "cpu": "10m", "memory": "16Mi" }
            }
        }))
        .unwrap();
        // A write may only fail during an election, if the stopped node was the leader.
        eventually("large write", || async {
            client.apply_template(&manifest).await.ok()
        })
        .await;
    }
}

/// Returns the last log line of a restarted node that has stopped.
fn last_log_line(dev: &Dev, node: usize) -> String {
    let log = std::fs::read_to_string(dev.path().join(format!("node-{node}.again.log"))).unwrap();
    log.lines().next_back().unwrap_or_default().to_owned()
}

/// A small in-memory file system, unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(at: &Path, bytes: u64) -> Self {
        std::fs::create_dir(at).unwrap();
        let size = format!("size={bytes},mode=700");
        let is_mounted = run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "regent-test"])
            .arg(at));
        assert!(is_mounted, "this test needs root, to mount a tmpfs");
        Self(at.to_owned())
    }

    fn grow(&self, bytes: u64) {
        let size = format!("remount,size={bytes}");
        assert!(run(Command::new("mount").args(["-o", &size]).arg(&self.0)));
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Use a lazy unmount, because processes may still be running if the test failed.
        run(Command::new("umount").arg("-l").arg(&self.0));
    }
}

fn run(command: &mut Command) -> bool {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}
