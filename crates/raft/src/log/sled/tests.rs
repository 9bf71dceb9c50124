//! Tests of the sled engine: limitations of sled that it must work around.

use std::io;

use openraft::storage::RaftLogReader as _;

use super::files::system_error;
use super::layout::LENGTH_BYTES;
use super::*;
use crate::log::tests::{append, close, entry, indexes};
use crate::log::{Log, ONE_SLED};

#[tokio::test]
async fn settings_file_equals_the_one_sled_writes() {
    let _alone = ONE_SLED.lock().await;
    let folder = tempfile::tempdir().unwrap();
    let config = sled::Config::new().path(folder.path()).use_compression(false);
    drop(config.open().unwrap());
    let written = std::fs::read(folder.path().join("conf")).unwrap();
    let ours = tempfile::tempdir().unwrap();
    create_settings(ours.path()).unwrap();
    assert_eq!(std::fs::read(ours.path().join("conf")).unwrap(), written);
}

/// After a crash while sled wrote its `snap` file, sled mistook the incomplete file for the latest one
/// and failed to open.
#[tokio::test]
async fn incomplete_sled_file_is_removed() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(data.path()).unwrap();
    engine.append(0, &[b"record".to_vec()]).unwrap();
    engine.sync(&Watermark::default()).unwrap();
    drop(engine);
    let unfinished = data.path().join("log/snap.FFFFFFFFFFFFFFFF.generating");
    std::fs::write(&unfinished, b"half").unwrap();
    let engine = SledEngine::open(data.path()).unwrap();
    assert_eq!(records(&engine).unwrap(), [b"record"]);
    assert!(!unfinished.exists());
}

fn contains(file: &Path, wanted: &[u8]) -> bool {
    std::fs::read(file)
        .unwrap()
        .windows(wanted.len())
        .any(|bytes| bytes == wanted)
}

/// Regression: a deleted secret stayed in sled's file after its entry was purged.
#[tokio::test]
async fn rewrite_erases_purged_records_and_keeps_the_others() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let file = data.path().join("log/db");
    let mut engine = SledEngine::open(data.path()).unwrap();
    engine.put("vote", b"kept").unwrap();
    let large = vec![7; 30 * PIECE_BYTES];
    for first in (0..20).step_by(4) {
        // The first three share a value.
        let batch = [
            b"hunter2".to_vec(),
            b"second".to_vec(),
            b"third".to_vec(),
            large.clone(),
        ];
        engine.append(first, &batch).unwrap();
        engine.purge(first + 1, usize::MAX).unwrap();
        engine.sync(&Watermark::default()).unwrap();
        assert!(contains(&file, b"hunter2"));
        engine.rewrite(first + 1).unwrap();
        assert!(!contains(&file, b"hunter2"));
        assert_eq!(records(&engine).unwrap(), batch[1..]);
        if first % 8 == 0 {
            drop(engine);
            engine = SledEngine::open(data.path()).unwrap();
        }
        assert_eq!(records(&engine).unwrap(), batch[1..]);
        assert_eq!(engine.get("vote").unwrap().unwrap(), b"kept");
    }
}

#[tokio::test]
async fn interrupted_rewrite_is_dropped_or_completed() {
    let _alone = ONE_SLED.lock().await;
    let with_record = |record: &[u8]| {
        let data = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(data.path()).unwrap();
        engine.append(0, &[record.to_vec()]).unwrap();
        engine.sync(&Watermark::default()).unwrap();
        data
    };
    let copy = with_record(b"new");
    let data = with_record(b"old");
    std::fs::create_dir(data.path().join("log/copy")).unwrap();
    for (place, expected) in [("log/copy/db", b"old"), ("log/db.new", b"new")] {
        std::fs::copy(copy.path().join("log/db"), data.path().join(place)).unwrap();
        let engine = SledEngine::open(data.path()).unwrap();
        assert_eq!(records(&engine).unwrap(), [expected]);
        assert!(!data.path().join(place).exists());
    }
}

#[tokio::test]
async fn log_goes_on_after_a_failed_rewrite() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    append(&mut log, [entry(1, 0, 10)]).await.unwrap();
    std::fs::write(data.path().join("log/copy"), "no folder").unwrap();
    log.rewrite().await.unwrap_err();
    append(&mut log, [entry(1, 1, 10)]).await.unwrap();
    assert_eq!(indexes(&mut log).await, [0, 1]);
    close(log).await;
}

fn records(engine: &SledEngine) -> Result<Vec<Vec<u8>>, LogError> {
    let mut found = Vec::new();
    engine.scan(0..u64::MAX, &mut |_, record| {
        found.push(record.to_vec());
        Ok(true)
    })?;
    Ok(found)
}

/// Simulates sled skipping a damaged page: records that were truncated and replaced return to their old
/// version, between correct ones.
#[tokio::test]
async fn outdated_record_is_detected() {
    let _alone = ONE_SLED.lock().await;
    // One value per record, and several pieces per record.
    for len in [PIECE_BYTES - LENGTH_BYTES, 3 * PIECE_BYTES] {
        let record = |index: u64, life: u8| [index.to_le_bytes().to_vec(), vec![life; len - 8]].concat();
        let data = tempfile::tempdir().unwrap();
        let engine = SledEngine::open(data.path()).unwrap();
        let appended: Vec<Vec<u8>> = (0..6).map(|index| record(index, 1)).collect();
        engine.append(0, &appended).unwrap();
        let old = engine.database().records.range(key(3, 0)..key(4, 0));
        let old: Vec<_> = old.map(Result::unwrap).collect();
        for index in (3..6).rev() {
            engine.remove(index).unwrap();
        }
        for index in 3..6 {
            engine.append(index, &[record(index, 2)]).unwrap();
        }
        let right: Vec<Vec<u8>> = (0..6)
            .map(|index| record(index, if index < 3 { 1 } else { 2 }))
            .collect();
        assert_eq!(records(&engine).unwrap(), right);
        drop(engine);

        let engine = SledEngine::open(data.path()).unwrap();
        assert_eq!(records(&engine).unwrap(), right);
        engine.append(6, &[record(6, 2)]).unwrap();
        assert_eq!(records(&engine).unwrap().len(), 7);
        for (key, value) in old {
            engine.database().records.insert(key, value).unwrap();
        }
        let refused = records(&engine).unwrap_err().to_string();
        assert!(
            refused.contains("the record at index 3 is an outdated version"),
            "{refused}"
        );
    }
}

/// An interrupted write was never confirmed. The node starts without it, and its remains must not mix
/// with the next record at this index.
#[tokio::test]
async fn incomplete_last_record_is_ignored() {
    let _alone = ONE_SLED.lock().await;
    let data = tempfile::tempdir().unwrap();
    let mut log = Log::on_disk(data.path()).unwrap();
    append(&mut log, (0..3).map(|i| entry(1, i, 10))).await.unwrap();
    close(log).await;
    let engine = SledEngine::open(data.path()).unwrap();
    for (piece, value) in (0..3).zip([&[5_u8, 0, 1, 2, 3][..], &[9; 100], &[9; 100]]) {
        engine.database().records.insert(key(3, piece), value).unwrap();
    }
    drop(engine);
    let mut log = Log::on_disk(data.path()).unwrap();
    assert_eq!(indexes(&mut log).await, [0, 1, 2]);
    append(&mut log, [entry(2, 3, 10)]).await.unwrap();
    close(log).await;
    let mut log = Log::on_disk(data.path()).unwrap();
    assert_eq!(log.try_get_log_entries(3..).await.unwrap(), [entry(2, 3, 10)]);
    close(log).await;
}

#[test]
fn operating_system_error_is_recovered_from_sled() {
    let original = io::Error::from_raw_os_error(28);
    let copied = io::Error::new(original.kind(), format!("{original:?}"));
    assert_eq!(system_error(copied).raw_os_error(), Some(28));
    assert_eq!(system_error(original).raw_os_error(), Some(28));
    assert_eq!(system_error(io::Error::other("else")).to_string(), "else");
}
