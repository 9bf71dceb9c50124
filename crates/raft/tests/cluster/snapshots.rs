//! Tests that damaged snapshots are neither restored nor sent. A node uses an older snapshot with its log, or
//! receives a snapshot from another node. `src/snapshot/tests.rs` covers all kinds of damage; these tests
//! flip one bit.

use std::fs;
use std::path::Path;

use regent_harness::until;
use regent_raft::SnapshotPolicy;

use crate::names::Request;
use crate::support::{Cluster, Test, soon, start};

/// Maximum attempts to create a situation in which a node needs a snapshot. openraft decides when the leader
/// purges its log.
const ATTEMPTS: usize = 20;

/// Otherwise, the next start would apply all these entries again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn stopped_node_leaves_a_snapshot_behind() -> Test {
    let mut cluster = Cluster::start().await;
    cluster.write_many("user", 1_100).await;
    cluster.converge().await;
    let node = cluster.follower().await;
    cluster.stop_node(node).await;
    assert!(!cluster.snapshots(node).is_empty());
    Ok(())
}

/// The reports of agents are few entries, but each restart would apply them again.
#[tokio::test(flavor = "multi_thread")]
async fn few_large_entries_cause_a_snapshot() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let request = Request::Create("large".to_owned(), "x".repeat(600_000));
    cluster.nodes[&leader].propose(&request, soon()).await.unwrap();
    until("a snapshot", || cluster.snapshots(leader).pop()).await;
}

/// By their number alone, the log would keep all these entries.
#[tokio::test(flavor = "multi_thread")]
async fn large_entries_are_purged_by_their_size() -> Test {
    let policy = SnapshotPolicy {
        every_bytes: 10_000,
        ..SnapshotPolicy::default()
    };
    let mut cluster = Cluster::start_with(policy).await;
    // A leader postpones a purge while it sends those entries. A follower does not.
    let follower = cluster.follower().await;
    let leader = cluster.leader().await;
    // The third snapshot shows that the purge after the second one was requested.
    for round in 0..3 {
        let before = cluster.snapshots(follower);
        let request = Request::Create(format!("large{round}"), "x".repeat(10_000));
        cluster.nodes[&leader].propose(&request, soon()).await?.applied?;
        until("a snapshot", || {
            let mut now = cluster.snapshots(follower).into_iter();
            now.find(|snapshot| !before.contains(snapshot))
        })
        .await;
    }

    // Only a node that has purged its log needs its snapshots.
    cluster.stop_node(follower).await;
    for snapshot in cluster.snapshots(follower) {
        fs::remove_file(snapshot)?;
    }
    let refused = format!("{:?}", start(cluster.options(follower)).await);
    assert!(refused.starts_with("Err(Snapshots(Unreachable"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_snapshot_falls_back_to_older_one_and_log() -> Test {
    let mut cluster = Cluster::start_with(SnapshotPolicy {
        every: 30,
        keep: 60,
        ..SnapshotPolicy::default()
    })
    .await;
    let victim = cluster.follower().await;
    cluster.write_many("first", 70).await;
    until("the follower has two snapshots", || {
        (cluster.snapshots(victim).len() == 2).then_some(())
    })
    .await;
    cluster.stop_node(victim).await;
    let newest = cluster.snapshots(victim).pop().expect("there are two");
    damage(&newest)?;
    cluster.write_many("missed", 3).await;
    cluster.start_node(victim).await;
    assert!(
        newest.with_extension("damaged").exists(),
        "the damaged snapshot is set aside"
    );
    assert_eq!(cluster.converge().await.len(), 73);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_replaces_damaged_snapshot_before_sending() -> Test {
    let mut cluster = Cluster::start_with(SnapshotPolicy {
        every: 30,
        keep: 5,
        ..SnapshotPolicy::default()
    })
    .await;
    let lagging = cluster.follower().await;
    let mut written = 0;
    for attempt in 0.. {
        assert!(attempt < ATTEMPTS, "no damaged snapshot was set aside");
        cluster.stop_node(lagging).await;
        cluster.write_many(&format!("missed-{attempt}"), 80).await;
        written += 80;
        // Either of the two running nodes may lead when the third one returns.
        let running: Vec<u64> = cluster.nodes.keys().copied().collect();
        let damaged: Vec<_> = running.iter().flat_map(|id| cluster.snapshots(*id)).collect();
        for snapshot in &damaged {
            damage(snapshot)?;
        }
        cluster.start_node(lagging).await;
        assert_eq!(cluster.converge().await.len(), written);
        if damaged.iter().any(|path| path.with_extension("damaged").exists()) {
            break;
        }
    }
    Ok(())
}

#[cfg(feature = "testing")]
#[tokio::test(flavor = "multi_thread")]
async fn node_without_usable_snapshot_needs_one_from_a_peer() -> Test {
    use regent_raft::StartError;
    use regent_raft::workbench::Workbench;

    use crate::support::start;

    let mut cluster = Cluster::start_with(SnapshotPolicy {
        every: 30,
        keep: 5,
        ..SnapshotPolicy::default()
    })
    .await;
    let victim = cluster.follower().await;
    let mut written = 0;
    for attempt in 0.. {
        cluster.write_many(&format!("user-{attempt}"), 80).await;
        written += 80;
        cluster.converge().await;
        cluster.stop_node(victim).await;
        let mut log = Workbench::on(&cluster.disks[&victim])?;
        let purged = log.contents().await?.purged;
        log.close().await;
        if purged.is_some() {
            break;
        }
        assert!(attempt < ATTEMPTS, "the log is never purged");
        cluster.start_node(victim).await;
    }
    let snapshots = cluster.snapshots(victim);
    for snapshot in &snapshots {
        damage(snapshot)?;
    }
    let refused = start(cluster.options(victim)).await.unwrap_err();
    let StartError::Snapshots(why) = refused else {
        panic!("refused for another reason: {refused}");
    };
    let why = why.to_string();
    assert!(why.contains("the log begins after index"), "{why}");
    for snapshot in &snapshots {
        assert!(
            why.contains(snapshot.to_str().unwrap()),
            "the snapshot is not named: {why}"
        );
        assert!(snapshot.exists(), "a failed start changes no files");
    }

    // Recover as the error message describes.
    let leader = cluster.leader().await;
    let whole = cluster.snapshots(leader).pop().expect("the leader has one");
    let folder = snapshots[0].parent().unwrap();
    assert!(why.contains(folder.to_str().unwrap()), "{why}");
    fs::copy(&whole, folder.join(whole.file_name().unwrap()))?;
    cluster.start_node(victim).await;
    assert_eq!(cluster.converge().await.len(), written);
    Ok(())
}

/// Flips a bit in the middle of a file.
fn damage(file: &Path) -> std::io::Result<()> {
    let mut bytes = fs::read(file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(file, bytes)
}
