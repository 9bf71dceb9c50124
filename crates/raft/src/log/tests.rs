//! Tests of the log on disk and in memory: durability, detection of damage, truncation and purging.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use super::engine::Engine;
use super::sled::SledEngine;
use super::*;
use crate::config::{Entry, LeaderId, LogId, Payload, TypeConfig, Vote};
use crate::folder::FolderError;
use crate::parts::Part;

fn id(term: u64, index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term, node_id: 1 },
        index,
    }
}

pub(super) fn entry(term: u64, index: u64, len: usize) -> Entry {
    let fill = u8::try_from(index % 251).unwrap();
    let body = Bytes::from(vec![fill; len]);
    Entry {
        log_id: id(term, index),
        payload: Payload::Normal(Part::whole(body)),
    }
}

/// Appends entries and waits until they are durable.
pub(super) async fn append(log: &mut Log, entries: impl IntoIterator<Item = Entry>) -> Result<(), io::Error> {
    let (sender, flushed) = TypeConfig::oneshot();
    let entries: Vec<Entry> = entries.into_iter().collect();
    log.append(entries, IOFlushed::signal(sender)).await?;
    flushed.await.expect("the writer answers every append")
}

pub(super) async fn indexes(log: &mut Log) -> Vec<u64> {
    log.try_get_log_entries(..)
        .await
        .unwrap()
        .iter()
        .map(|e| e.log_id.index)
        .collect()
}

/// Closes the log and waits until its engine can be opened again.
pub(super) async fn close(log: Log) {
    let mut ended = log.ended();
    drop(log);
    while ended.changed().await.is_ok() {}
}

#[tokio::test]
async fn reopened_log_contains_everything() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    assert!(log.is_pristine());
    let vote = Vote::new_committed(3, 1);
    log.save_vote(&vote).await.unwrap();
    // Sizes: several pieces of the sled engine, exactly one piece, and small.
    let entries: Vec<Entry> = (0..40)
        .zip([64 * 1024, 7 * 1024 - 40, 10].into_iter().cycle())
        .map(|(i, len)| entry(1 + i / 20, i, len))
        .collect();
    append(&mut log, entries.clone()).await.unwrap();
    log.save_committed(Some(id(2, 30))).await.unwrap();
    log.purge(id(1, 4)).await.unwrap();
    log.put_metadata("incarnation", b"abc").await.unwrap();
    close(log).await;

    let mut log = Log::on_disk(data.path()).unwrap();
    assert!(!log.is_pristine());
    assert_eq!(log.read_vote().await.unwrap(), Some(vote));
    assert_eq!(log.read_committed().await.unwrap(), Some(id(2, 30)));
    assert_eq!(log.get_metadata("incarnation").unwrap().unwrap(), b"abc");
    assert_eq!(log.get_metadata("other").unwrap(), None);
    let state = log.get_log_state().await.unwrap();
    assert_eq!(
        (state.last_purged_log_id, state.last_log_id),
        (Some(id(1, 4)), Some(id(2, 39)))
    );
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries[5..]);
    close(log).await;

    let blobs = std::fs::read_dir(data.path().join("log/blobs")).map_or(0, Iterator::count);
    assert_eq!(blobs, 0, "sled never syncs blob files, so nothing may be in one");
}

/// Records are stored in groups, but read, truncated and purged individually. Random operations must leave
/// the same contents in the sled engine and in the in-memory engine.
#[tokio::test]
async fn sled_and_memory_engines_have_equal_contents() {
    use rand::{RngExt as _, SeedableRng as _};
    let _alone = ONE_SLED.lock().await;
    for seed in 0..4 {
        let mut random = rand::rngs::StdRng::seed_from_u64(seed);
        let data = tempfile::tempdir().unwrap();
        let mut disk = SledEngine::open(data.path()).unwrap();
        let twin = MemoryDisk::default().engine();
        let (mut first, mut next) = (0, 0);
        for _ in 0..150 {
            match random.random_range(0..10) {
                0..6 => {
                    let records: Vec<Vec<u8>> = (0..random.random_range(1..40))
                        .map(|_| {
                            let len = match random.random_range(0..20) {
                                0 => random.random_range(0..30_000),
                                1 => 7 * 1024 - random.random_range(0..6),
                                _ => random.random_range(0..600),
                            };
                            (0..len).map(|_| random.random()).collect()
                        })
                        .collect();
                    disk.append(next, &records).unwrap();
                    twin.append(next, &records).unwrap();
                    next += records.len() as u64;
                }
                6 => {
                    let from = random.random_range(first..=next);
                    for index in (from..=next).rev() {
                        disk.remove(index).unwrap();
                        twin.remove(index).unwrap();
                    }
                    next = from;
                }
                7 => {
                    first = random.random_range(first..=next);
                    while disk.purge(first, 7).unwrap() {}
                    while twin.purge(first, 7).unwrap() {}
                }
                8 => {
                    drop(disk);
                    disk = SledEngine::open(data.path()).unwrap();
                }
                _ => {
                    let from = random.random_range(first..=next);
                    let to = random.random_range(from..=next + 2);
                    assert_eq!(scanned(&disk, from..to), scanned(&*twin, from..to), "seed {seed}");
                }
            }
        }
        assert_eq!(
            scanned(&disk, first..u64::MAX),
            scanned(&*twin, first..u64::MAX),
            "seed {seed}"
        );
    }
}

fn scanned(engine: &dyn Engine, range: Range<u64>) -> Vec<(u64, Vec<u8>)> {
    let mut found = Vec::new();
    engine
        .scan(range, &mut |index, record| {
            found.push((index, record.to_vec()));
            Ok(true)
        })
        .unwrap();
    found
}

#[tokio::test]
async fn truncated_entries_do_not_return_after_reopen() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    append(&mut log, (0..10).map(|i| entry(1, i, 20_000)))
        .await
        .unwrap();
    log.truncate_after(Some(id(1, 5))).await.unwrap();
    append(&mut log, (6..8).map(|i| entry(2, i, 10))).await.unwrap();
    assert_eq!(indexes(&mut log).await, (0..8).collect::<Vec<_>>());
    close(log).await;

    let mut log = Log::on_disk(data.path()).unwrap();
    let entries = log.try_get_log_entries(5..).await.unwrap();
    assert_eq!(entries, [entry(1, 5, 20_000), entry(2, 6, 10), entry(2, 7, 10)]);
    log.truncate_after(None).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, None);
    close(log).await;
    let mut log = Log::on_disk(data.path()).unwrap();
    assert!(indexes(&mut log).await.is_empty());
    close(log).await;
}

/// sled truncates its log at the damage and opens. Without the watermark the node would start with fewer
/// entries than it has confirmed.
#[tokio::test]
async fn flipped_bit_never_loses_acknowledged_entries() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
    for i in 0..60 {
        append(&mut log, [entry(1, i, 600)]).await.unwrap();
    }
    close(log).await;
    let whole = std::fs::read(data.path().join("log/db")).unwrap();
    let used = whole.iter().rposition(|byte| *byte != 0).unwrap();

    let mut refused = 0;
    let positions: BTreeSet<usize> = (0..48).map(|step| step * used / 48 + step).collect();
    for position in positions {
        let copy = tempfile::tempdir().unwrap();
        copy_folder(data.path(), copy.path());
        let mut damaged = whole.clone();
        damaged[position] ^= 0x10;
        std::fs::write(copy.path().join("log/db"), &damaged).unwrap();
        match Log::on_disk(copy.path()) {
            Ok(mut log) => {
                let entries = log.try_get_log_entries(..).await.unwrap();
                let expected: Vec<Entry> = (0..60).map(|i| entry(1, i, 600)).collect();
                assert_eq!(
                    entries, expected,
                    "byte {position} was flipped and entries are missing"
                );
                assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(1, 1)));
                close(log).await;
            }
            Err(error) => {
                assert!(
                    matches!(error, LogError::Damaged { .. }),
                    "byte {position}: {error}"
                );
                assert!(
                    error
                        .to_string()
                        .contains("rejoin as a learner under a new node id"),
                    "{error}"
                );
                refused += 1;
            }
        }
    }
    assert!(refused > 10, "only {refused} damaged files were refused");
}

#[tokio::test]
async fn truncated_file_never_loses_acknowledged_entries() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    for i in 0..60 {
        append(&mut log, [entry(1, i, 600)]).await.unwrap();
    }
    close(log).await;
    let whole = std::fs::read(data.path().join("log/db")).unwrap();
    let used = whole.iter().rposition(|byte| *byte != 0).unwrap();
    let mut refused = 0;
    for eighth in 1..8 {
        let copy = tempfile::tempdir().unwrap();
        copy_folder(data.path(), copy.path());
        std::fs::write(copy.path().join("log/db"), &whole[..used * eighth / 8]).unwrap();
        match Log::on_disk(copy.path()) {
            Ok(mut log) => {
                assert_eq!(
                    indexes(&mut log).await,
                    (0..60).collect::<Vec<_>>(),
                    "{eighth}/8 of the file"
                );
                close(log).await;
            }
            Err(LogError::Damaged { .. }) => refused += 1,
            Err(other) => panic!("{eighth}/8 of the file: {other}"),
        }
    }
    assert!(refused > 0);
}

/// The watermark still exists, so a missing database is damage and not a new log.
#[tokio::test]
async fn missing_log_is_damage_and_not_a_new_log() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    log.save_vote(&Vote::new(1, 1)).await.unwrap();
    close(log).await;
    std::fs::remove_dir_all(data.path().join("log")).unwrap();
    let refused = Log::on_disk(data.path()).err().expect("the vote is missing");
    assert!(matches!(refused, LogError::Damaged { .. }), "{refused}");
}

/// Starts this test binary as a child process and kills it while it writes. Meanwhile the folder must be
/// locked.
#[tokio::test]
async fn killed_process_loses_no_acknowledged_entry() {
    const CHILD: &str = "REGENT_TEST_KILLED_CHILD";
    /// Kills the child if an assertion fails; otherwise it would keep writing.
    struct Killed(std::process::Child);
    impl Drop for Killed {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }
    if let Some(data) = std::env::var_os(CHILD) {
        let mut log = Log::on_disk(Path::new(&data)).unwrap();
        for index in 0..u64::MAX {
            append(&mut log, [entry(1, index, 300)]).await.unwrap();
            println!("\nacknowledged {index}");
        }
    }
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let child = std::process::Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "log::tests::killed_process_loses_no_acknowledged_entry",
            "--nocapture",
        ])
        .env(CHILD, data.path())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut child = Killed(child);
    let mut acknowledged = BufReader::new(child.0.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok)
        .filter_map(|line| line.strip_prefix("acknowledged ")?.parse::<u64>().ok());
    assert!(
        acknowledged.by_ref().any(|index| index >= 300),
        "the child writes"
    );

    let refused = Log::on_disk(data.path())
        .err()
        .expect("the child has locked the folder");
    let pid = child.0.id().to_string();
    assert!(matches!(&refused, LogError::Folder(FolderError::InUse { pid: Some(p), .. }) if *p == pid));

    drop(child);
    let last = acknowledged.last().unwrap_or(300);
    let mut log = Log::on_disk(data.path()).unwrap();
    let entries = log.try_get_log_entries(0..=last).await.unwrap();
    assert_eq!(entries.len() as u64, last + 1);
    assert!(
        entries
            .iter()
            .zip(0..)
            .all(|(found, index)| *found == entry(1, index, 300))
    );
    close(log).await;
}

#[tokio::test]
async fn damaged_record_is_reported_with_its_index() {
    for bit in [0, 13, 100, 300] {
        let disk = MemoryDisk::default();
        let mut log = Log::open(disk.engine()).unwrap();
        append(&mut log, (0..9).map(|i| entry(1, i, 50))).await.unwrap();
        close(log).await;
        disk.flip_bit(4, bit);
        let refused = Log::open(disk.engine()).err().expect("a flipped bit is refused");
        assert!(refused.to_string().contains("the record at index 4"), "{refused}");
    }
}

#[tokio::test]
async fn gaps_and_missing_end_are_refused() {
    for (lost, says) in [
        (3..5, "index 3 is missing"),
        (0..2, "index 0 is missing"),
        (6..9, "acknowledged entries up to"),
    ] {
        let disk = MemoryDisk::default();
        let mut log = Log::open(disk.engine()).unwrap();
        append(&mut log, (0..9).map(|i| entry(1, i, 50))).await.unwrap();
        close(log).await;
        disk.lose(lost);
        let refused = Log::open(disk.engine()).err().expect("a gap is refused");
        assert!(refused.to_string().contains(says), "{refused}");
    }
}

#[tokio::test]
async fn first_error_stops_the_log_and_is_reported() {
    let disk = MemoryDisk::default();
    let mut log = Log::open(disk.engine()).unwrap();
    append(&mut log, [entry(1, 0, 5)]).await.unwrap();
    let mut failed = log.failed();
    disk.set_failing(true);
    assert!(append(&mut log, [entry(1, 1, 5)]).await.is_err());
    failed.wait_for(Option::is_some).await.unwrap();

    // The disk works again, but its contents are unknown, so the log must neither write nor sync.
    disk.set_failing(false);
    assert!(log.save_vote(&Vote::new(9, 1)).await.is_err());
    assert!(append(&mut log, [entry(1, 2, 5)]).await.is_err());
    assert!(log.put_metadata("x", b"y").await.is_err());
    close(log).await;

    disk.crash();
    let mut log = Log::open(disk.engine()).unwrap();
    assert_eq!(indexes(&mut log).await, [0]);
    assert_eq!(log.read_vote().await.unwrap(), None);
}

#[tokio::test]
async fn vote_survives_crash() {
    let disk = MemoryDisk::default();
    let mut log = Log::open(disk.engine()).unwrap();
    log.save_vote(&Vote::new(7, 2)).await.unwrap();
    disk.crash();
    let mut log = Log::open(disk.engine()).unwrap();
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(7, 2)));
}

#[tokio::test]
async fn evicted_entries_are_read_from_engine_in_batches() {
    let disk = MemoryDisk::default();
    let mut log = Log::open(disk.engine()).unwrap();
    let len = 64 * 1024;
    // More than the in-memory cache holds.
    for batch in 0..16 {
        append(&mut log, (batch * 50..batch * 50 + 50).map(|i| entry(1, i, len)))
            .await
            .unwrap();
    }
    let batch = log.limited_get_log_entries(0, 800).await.unwrap();
    assert!(
        batch.len() > 20 && batch.len() < 40,
        "{} entries of 64 KiB",
        batch.len()
    );
    assert_eq!(batch[0], entry(1, 0, len));
    let streamed: Vec<Entry> = log.entries_stream(0..800).await.try_collect().await.unwrap();
    assert_eq!(streamed.len(), 800);
    assert!(streamed.iter().zip(0..).all(|(e, i)| *e == entry(1, i, len)));
    assert_eq!(log.try_get_log_entries(10..790).await.unwrap().len(), 780);

    log.purge(id(1, 699)).await.unwrap();
    let left = log.try_get_log_entries(0..).await.unwrap();
    assert_eq!((left[0].log_id.index, left.len()), (700, 100));
}

#[tokio::test]
async fn purging_past_the_end_moves_the_end() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let memory = MemoryDisk::default();
    let engines =
        || -> [Arc<dyn Engine>; 2] { [Arc::new(SledEngine::open(data.path()).unwrap()), memory.engine()] };
    for engine in engines() {
        let mut log = Log::open(engine).unwrap();
        append(&mut log, (0..5).map(|i| entry(1, i, 5))).await.unwrap();
        log.purge(id(3, 100)).await.unwrap();
        append(&mut log, [entry(3, 101, 5)]).await.unwrap();
        close(log).await;
    }
    memory.crash();
    for engine in engines() {
        let mut log = Log::open(engine).unwrap();
        assert_eq!(log.purged(), Some(id(3, 100)));
        assert_eq!(indexes(&mut log).await, [101]);
        close(log).await;
    }
}

fn copy_folder(from: &Path, to: &Path) {
    for item in std::fs::read_dir(from).unwrap() {
        let item = item.unwrap();
        let target = to.join(item.file_name());
        if item.file_type().unwrap().is_dir() {
            std::fs::create_dir(&target).unwrap();
            copy_folder(&item.path(), &target);
        } else {
            std::fs::copy(item.path(), &target).unwrap();
        }
    }
}
