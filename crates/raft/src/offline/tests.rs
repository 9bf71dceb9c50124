//! Tests of restore and recovery with data folders of stopped nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use regent_types::{NodeId, Revision};
use tempfile::TempDir;

use super::*;
use crate::backup::Backup;
use crate::config::{Entry, LeaderId, LogId, Member, Payload, TypeConfig, Vote};
use crate::folder::DataFolder;
use crate::log::{Log, LogError, ONE_SLED};
use crate::machine::StateMachine;
use crate::machine::tests::{empty, entries};
use crate::membership::identity_store;
use crate::membership::manifest::{ClusterManifest, IdentityRecord, Incarnation, ManifestMember};
use crate::names::Names;

/// Data folder of a stopped node.
struct Left {
    data: TempDir,
}

impl Left {
    async fn make(node: u64, vote: u64, committed: u64, entries: Vec<Entry>) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut log = Log::on_disk(data.path()).unwrap();
        let listed = |_| ManifestMember {
            incarnation: Incarnation([1; 16]),
            member: Member::default(),
        };
        let record = IdentityRecord {
            incarnation: Incarnation([1; 16]),
            manifest: Some(ClusterManifest {
                cluster: "old".to_owned(),
                members: (1..=3).map(|id| (id, listed(id))).collect(),
            }),
            ..IdentityRecord::new(NodeId(node))
        };
        identity_store::store(&log, &record).await.unwrap();
        log.save_vote(&Vote::new(vote, node)).await.unwrap();
        let known = entries.iter().find(|entry| entry.log_id.index == committed);
        let known = known.map(|entry| entry.log_id);
        append(&mut log, entries).await;
        log.save_committed(known).await.unwrap();
        // The committed entry only becomes durable with the next durable write.
        log.save_vote(&Vote::new(vote, node)).await.unwrap();
        close(log).await;
        Self { data }
    }

    async fn inspect(&self) -> Result<RecoveryCandidate, OfflineError> {
        let scratch = tempfile::tempdir().unwrap();
        let survivor = RecoveryCandidate::inspect(self.data.path(), scratch.path(), empty()).await;
        assert_eq!(
            fs::read_dir(scratch.path()).unwrap().count(),
            0,
            "the copy was not deleted"
        );
        survivor
    }
}

async fn append(log: &mut Log, entries: Vec<Entry>) {
    let (sender, flushed) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(sender)).await.unwrap();
    flushed.await.unwrap().unwrap();
}

async fn close(log: Log) {
    let mut ended = log.ended();
    drop(log);
    let _ = ended.changed().await;
}

/// Returns a membership entry with three voters, followed by writes.
fn written(term: u64, until: u64) -> Vec<Entry> {
    let mut entries = vec![members(term, 0)];
    entries.extend(
        self::entries(1..=until, 50)
            .into_iter()
            .map(|entry| of_term(term, entry)),
    );
    entries
}

fn members(term: u64, index: u64) -> Entry {
    let nodes: BTreeMap<u64, Member> = (1..=3).map(|id| (id, Member::default())).collect();
    let voters = vec![(1..=3).collect()];
    Entry {
        log_id: LogId {
            leader_id: LeaderId { term, node_id: 1 },
            index,
        },
        payload: Payload::Membership(openraft::Membership::new(voters, nodes).unwrap()),
    }
}

fn of_term(term: u64, entry: Entry) -> Entry {
    let leader_id = LeaderId { term, node_id: 1 };
    Entry {
        log_id: LogId {
            leader_id,
            index: entry.log_id.index,
        },
        ..entry
    }
}

fn founder(data: &Path) -> FirstMember {
    FirstMember {
        node: NodeId(9),
        data: data.to_owned(),
        peer: "10.0.0.9:7000".to_owned(),
        http: "http://10.0.0.9:8000".to_owned(),
    }
}

async fn restore(backup: &Backup<Names>, data: &Path) -> Result<NewCluster, OfflineError> {
    let cluster = NewCluster::plan(&founder(data))?;
    cluster.create(backup.state.clone(), backup).await?;
    Ok(cluster)
}

/// Returns all files in a folder with their contents, recursively.
fn content(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for item in fs::read_dir(folder).unwrap() {
        let path = item.unwrap().path();
        if path.is_dir() {
            found.extend(content(&path));
        } else {
            let bytes = fs::read(&path).unwrap();
            found.insert(path, bytes);
        }
    }
    found
}

#[tokio::test]
async fn inspecting_folder_changes_nothing_and_respects_lock() {
    let _alone = ONE_SLED.lock().await;
    let left = Left::make(2, 4, 8, written(3, 10)).await;
    let before = content(left.data.path());
    let found = left.inspect().await.unwrap();
    assert_eq!(content(left.data.path()), before);
    let at = |index| {
        Some(Position {
            term: 3,
            leader: NodeId(1),
            index,
        })
    };
    assert_eq!((found.node, &*found.cluster), (NodeId(2), "old"));
    assert_eq!(
        (found.vote, found.last, found.committed),
        (Some((4, NodeId(2))), at(10), at(8))
    );
    assert_eq!(found.snapshot, None);
    assert_eq!(found.voters, [BTreeSet::from([1, 2, 3].map(NodeId))]);

    let running = DataFolder::open(left.data.path()).unwrap();
    let before = content(left.data.path());
    let refused = left.inspect().await.unwrap_err();
    assert!(refused.to_string().contains("in use"), "{refused}");
    assert_eq!(content(left.data.path()), before);
    drop(running);
    let nothing = tempfile::tempdir().unwrap();
    let refused = RecoveryCandidate::inspect(nothing.path(), nothing.path(), empty())
        .await
        .unwrap_err();
    assert!(matches!(refused, OfflineError::NoData(_)), "{refused}");
}

#[tokio::test]
async fn later_term_wins_over_longer_log() {
    let _alone = ONE_SLED.lock().await;
    let longer = Left::make(1, 3, 9, written(3, 20)).await;
    let mut later = written(3, 12);
    later.push(of_term(5, entries(13..=13, 50).remove(0)));
    let later = Left::make(2, 5, 11, later).await;
    let all = vec![longer.inspect().await.unwrap(), later.inspect().await.unwrap()];
    let survivors = RecoveryCandidates::new(all).unwrap();
    assert_eq!(survivors.chosen().node, NodeId(2));
    let losses = survivors.losses().join("\n");
    for word in [
        "majority of the voters are available (missing: node 3)",
        "Node 2 knows that the entries up to 11 were acknowledged. The later entries up to 13",
        "The log of node 1 ends in an earlier term, at index 20 of term 3",
    ] {
        assert!(losses.contains(word), "{word} is not in: {losses}");
    }

    let alone = RecoveryCandidates::new(vec![later.inspect().await.unwrap()]).unwrap();
    let losses = alone.losses().join("\n");
    assert!(
        losses.contains("The data of nodes 1 and 3 is missing"),
        "{losses}"
    );
    assert!(losses.contains("are lost"), "{losses}");
}

#[tokio::test]
async fn recovered_cluster_contains_whole_log() {
    let _alone = ONE_SLED.lock().await;
    let left = Left::make(2, 7, 8, written(3, 10)).await;
    let survivors = RecoveryCandidates::new(vec![left.inspect().await.unwrap()]).unwrap();
    let parent = tempfile::tempdir().unwrap();
    let data = parent.path().join("new");
    let founded = restore(&survivors.backup(), &data).await.unwrap();
    assert_eq!(
        fs::read_dir(parent.path()).unwrap().count(),
        1,
        "temporary files were not deleted"
    );

    // Open the new folder like a starting node does.
    let mut log = Log::on_disk(&data).unwrap();
    let record = identity_store::load(&log, &data).unwrap().unwrap();
    let manifest = record.manifest.unwrap();
    assert_eq!((record.node, manifest.cluster.as_str()), (9, founded.id.as_str()));
    let vote = openraft::storage::RaftLogReader::read_vote(&mut log)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(vote.leader_id.term, 8, "after every term that was voted in");
    let (machine, published) = StateMachine::open(&data, &log, empty(), None).await.unwrap();
    let view = published.load().typed::<Names>();
    assert_eq!(view.revision, Revision(10));
    assert!(view.state.values.contains_key("t10"), "the last entry");
    drop(machine);
    close(log).await;

    let again = restore(&survivors.backup(), &data).await.unwrap_err();
    assert!(matches!(again, OfflineError::NotEmpty(_)), "{again}");
}

#[tokio::test]
async fn damaged_logs_and_mixed_folders_are_refused() {
    let _alone = ONE_SLED.lock().await;
    let one = Left::make(1, 3, 9, written(3, 20)).await;
    let found = one.inspect().await.unwrap();
    let same = one.inspect().await.unwrap();
    let twice = RecoveryCandidates::new(vec![found, same]).unwrap_err();
    assert!(
        matches!(twice, OfflineError::DuplicateNode { node: NodeId(1), .. }),
        "{twice}"
    );
    let mut other = one.inspect().await.unwrap();
    (other.node, other.cluster) = (NodeId(2), "another".to_owned());
    let mixed = RecoveryCandidates::new(vec![one.inspect().await.unwrap(), other]).unwrap_err();
    assert!(mixed.to_string().contains("belongs to cluster old"), "{mixed}");

    // Damage all copies, because sled may have written the entry several times and only uses the last one.
    let path = one.data.path().join("log/db");
    let needle = b"{\"n\":10,";
    let mut bytes = fs::read(&path).unwrap();
    let copies = bytes.windows(needle.len()).enumerate();
    let copies: Vec<usize> = copies
        .filter(|(_, window)| *window == needle)
        .map(|(at, _)| at)
        .collect();
    assert!(!copies.is_empty(), "the entry is in the file");
    for at in copies {
        bytes[at] ^= 1;
    }
    fs::write(&path, &bytes).unwrap();
    let refused = one.inspect().await.unwrap_err();
    assert!(
        matches!(refused, OfflineError::Log(LogError::Damaged { .. })),
        "{refused}"
    );
}

#[tokio::test]
async fn restoring_damaged_backup_creates_no_folder() {
    let _alone = ONE_SLED.lock().await;
    let left = Left::make(2, 3, 8, written(3, 300)).await;
    let survivor = left.inspect().await.unwrap();
    let parent = tempfile::tempdir().unwrap();
    let file = parent.path().join("a.backup");
    let mut bytes = Vec::new();
    let survivors = RecoveryCandidates::new(vec![survivor]).unwrap();
    survivors.backup::<Names>().write_to(&mut bytes).unwrap();
    let data = parent.path().join("new");
    for damage in ["cut", "flipped", "empty", "longer"] {
        let mut damaged = bytes.clone();
        let middle = damaged.len() / 2;
        match damage {
            "cut" => damaged.truncate(middle),
            "flipped" => damaged[middle] ^= 4,
            "empty" => damaged.clear(),
            _ => damaged.push(0),
        }
        let refused = Backup::<Names>::read(&file, &damaged[..]).err().unwrap();
        let text = refused.to_string();
        assert!(
            text.contains("damaged") && text.contains("a.backup"),
            "{damage}: {text}"
        );
    }
    let backup = Backup::<Names>::read(&file, &bytes[..]).unwrap();
    assert_eq!(backup.state.values.len(), 300);
    fs::create_dir(&data).unwrap();
    restore(&backup, &data).await.unwrap();
    let refused = restore(&backup, &data).await.unwrap_err();
    assert!(matches!(refused, OfflineError::NotEmpty(_)), "{refused}");
}
