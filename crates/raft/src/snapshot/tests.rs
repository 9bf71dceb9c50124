//! Tests of snapshots on disk: encoding, detection of damage, retention, and selection at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use regent_types::consensus::{Leadership, Meta};

use super::store::RestoredSnapshot;
use super::*;
use crate::config::{LeaderId, LogId, Member, SnapshotMeta, StoredMembership};
use crate::machine::tests::{empty, request};
use crate::names::{LEVEL, Names};
use crate::offload::Offload;
use crate::state::{Rules as _, State as _};

fn id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term: 2, node_id: 3 },
        index,
    }
}

fn meta(index: u64) -> SnapshotMeta {
    let membership = openraft::Membership::new(
        vec![BTreeSet::from([3])],
        BTreeMap::from([(3, Member::default())]),
    )
    .expect("the voter is a node");
    let membership = StoredMembership::new(Some(id(1)), membership);
    SnapshotMeta {
        last_log_id: Some(id(index)),
        last_membership: membership,
    }
}

/// Returns a state after `count` operations of about `len` bytes each.
fn state(count: u64, len: usize) -> Names {
    (1..=count).fold(Names::default(), |state, index| {
        let meta = Meta {
            leadership: Leadership::default(),
            at: index,
        };
        Names::evaluate(state, &meta, &request(index, len)).unwrap().0
    })
}

fn files(data: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> = fs::read_dir(data.join("snapshots"))
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == extension))
        .collect();
    found.sort();
    found
}

#[test]
fn snapshot_with_many_frames_round_trips() {
    let data = tempfile::tempdir().unwrap();
    let (store, restored) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    assert!(restored.is_none());
    let state = state(200, 20_000);
    store.write(&state, &meta(200)).unwrap();
    assert_eq!(store.newest().unwrap().0, meta(200));

    let (store, restored) =
        SnapshotStore::open(data.path(), Some(id(200)), Offload::Threads, empty(), None).unwrap();
    let restored = restored.unwrap();
    assert_eq!(restored.meta, meta(200));
    assert_eq!(restored.state.content_digest(), state.content_digest());
    assert_eq!(restored.state.digest(), state.digest());
    assert_eq!(store.newest().unwrap().0, meta(200));
}

#[test]
fn only_two_newest_snapshots_are_kept() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    for count in [5, 10, 15] {
        store.write(&state(count, 10), &meta(count)).unwrap();
    }
    assert_eq!(files(data.path(), "snapshot").len(), 2);
    fs::write(data.path().join("snapshots/written-7.part"), b"half").unwrap();
    let (_, restored) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    assert_eq!(restored.unwrap().meta, meta(15));
    assert!(files(data.path(), "part").is_empty());
}

#[test]
fn every_truncation_and_flipped_bit_is_refused() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(6, 40), &meta(6)).unwrap();
    let path = files(data.path(), "snapshot").remove(0);
    let whole = fs::read(&path).unwrap();
    let check = |bytes: &[u8]| {
        let read = format::read(&path, &mut &bytes[..], &*empty()).map(drop);
        // Snapshots are checked before they are sent, and must fail for the same damage.
        assert_eq!(
            format::check(&path, &mut &bytes[..]).is_err(),
            read.is_err(),
            "{read:?}"
        );
        read
    };
    check(&whole).unwrap();

    for len in 0..whole.len() {
        assert!(
            check(&whole[..len]).is_err(),
            "truncated to {len} of {} bytes",
            whole.len()
        );
    }
    for byte in 0..whole.len() {
        for bit in 0..8 {
            let mut flipped = whole.clone();
            flipped[byte] ^= 1 << bit;
            assert!(check(&flipped).is_err(), "byte {byte} bit {bit}");
        }
    }
    let mut longer = whole.clone();
    longer.push(0);
    let error = check(&longer).unwrap_err();
    assert!(error.to_string().contains("it has trailing data"), "{error}");
}

/// Each frame is intact on its own, so only the checksum of the whole file detects this.
#[test]
fn missing_frame_is_detected() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(100, 20_000), &meta(100)).unwrap();
    let path = files(data.path(), "snapshot").remove(0);
    let whole = fs::read(&path).unwrap();
    let body = u32::from_le_bytes(whole[10..14].try_into().unwrap()) as usize;
    let first = 18 + body;
    let packed = u32::from_le_bytes(whole[first + 4..first + 8].try_into().unwrap()) as usize;
    let without = [&whole[..first], &whole[first + 12 + packed..]].concat();
    assert!(matches!(
        format::read(&path, &mut &without[..], &*empty()),
        Err(SnapshotError::Damaged { .. })
    ));
}

#[test]
fn older_snapshot_is_used_only_if_log_continues_it() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(5, 10), &meta(5)).unwrap();
    store.write(&state(10, 10), &meta(10)).unwrap();
    let newest = files(data.path(), "snapshot").pop().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&newest, bytes).unwrap();

    // The log starts at index 8. Entries 6 and 7 are missing after the older snapshot.
    let error = SnapshotStore::open(data.path(), Some(id(7)), Offload::Threads, empty(), None).unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("the log begins after index 7") && text.contains("is damaged"),
        "{text}"
    );
    assert!(text.contains("rejoin as a learner under a new node id"), "{text}");
    assert_eq!(
        files(data.path(), "snapshot").len(),
        2,
        "a failed start changes no files"
    );

    // The log starts at index 6, right after the older snapshot.
    let (store, restored) =
        SnapshotStore::open(data.path(), Some(id(5)), Offload::Threads, empty(), None).unwrap();
    assert_eq!(restored.unwrap().meta, meta(5));
    assert_eq!(files(data.path(), "damaged").len(), 1);
    store.write(&state(9, 10), &meta(9)).unwrap();
    assert_eq!(store.newest().unwrap().0, meta(9));
}

#[test]
fn snapshot_that_was_read_ahead_passes_the_same_checks() {
    let data = tempfile::tempdir().unwrap();
    let open = |purged, read_ahead| {
        let opened = SnapshotStore::open(
            data.path(),
            Some(id(purged)),
            Offload::Threads,
            empty(),
            read_ahead,
        );
        opened.map(|(_, restored)| restored.unwrap().meta)
    };
    let read_ahead = || Some(ReadAhead::newest(data.path(), &*empty()).unwrap());
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(5, 10), &meta(5)).unwrap();
    let outdated = read_ahead();
    store.write(&state(10, 10), &meta(10)).unwrap();
    assert_eq!(open(5, outdated).unwrap(), meta(10));
    assert!(open(11, read_ahead()).is_err(), "the log does not continue it");

    // The file is not read a second time.
    let intact = read_ahead();
    fs::write(files(data.path(), "snapshot").pop().unwrap(), "damaged").unwrap();
    assert_eq!(open(5, intact).unwrap(), meta(10));
    assert_eq!(open(5, read_ahead()).unwrap(), meta(5));
    assert_eq!(files(data.path(), "damaged").len(), 1);
}

/// A program that is too old must not treat the snapshot as damaged and fall back to an older one.
#[test]
fn snapshot_of_a_higher_feature_level_is_refused_and_kept() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(5, 10), &meta(5)).unwrap();
    store.write(&state(10, 10), &meta(10)).unwrap();
    let newest = files(data.path(), "snapshot").into_iter().max().unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    // The level is the first byte of the header's body.
    let length = u32::from_le_bytes(bytes[10..14].try_into().unwrap()) as usize;
    bytes[18] = u8::try_from(LEVEL + 1).unwrap();
    let checksum = format::header_checksum(format::VERSION, &bytes[18..18 + length]);
    bytes[14..18].copy_from_slice(&checksum.to_le_bytes());
    let damaged = format::read(&newest, &mut bytes.as_slice(), &*empty()).unwrap_err();
    assert!(matches!(damaged, SnapshotError::Damaged { .. }), "{damaged}");
    let (content, trailer) = bytes.split_last_chunk_mut::<12>().unwrap();
    trailer[..4].copy_from_slice(&crc32fast::hash(content).to_le_bytes());
    fs::write(newest, bytes).unwrap();

    let error = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap_err();
    assert!(matches!(error, SnapshotError::Level(_)), "{error}");
    assert_eq!(files(data.path(), "snapshot").len(), 2);
}

#[test]
fn snapshot_of_another_format_is_refused_and_kept() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    store.write(&state(5, 10), &meta(5)).unwrap();
    let path = files(data.path(), "snapshot").remove(0);
    let mut bytes = fs::read(&path).unwrap();
    bytes[8..10].copy_from_slice(&99_u16.to_le_bytes());
    let flipped = format::read(&path, &mut &bytes[..], &*empty());
    assert!(matches!(flipped, Err(SnapshotError::Damaged { .. })));

    let body = u32::from_le_bytes(bytes[10..14].try_into().unwrap()) as usize;
    let checksum = format::header_checksum(99, &bytes[18..18 + body]);
    bytes[14..18].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&path, bytes).unwrap();
    let error = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap_err();
    assert!(error.to_string().contains("has format version 99"), "{error}");
    assert!(path.exists());
}

#[tokio::test]
async fn received_snapshot_is_verified_before_installation() {
    let from = tempfile::tempdir().unwrap();
    let (sender, _) = SnapshotStore::open(from.path(), None, Offload::Threads, empty(), None).unwrap();
    let file = sender.write(&state(50, 3_000), &meta(50)).unwrap();
    let (mut open, size) = file.open().await.unwrap();
    let bytes = open.read(usize::try_from(size).unwrap()).await.unwrap();
    assert!(
        open.read(1).await.is_err(),
        "the file has exactly the announced size"
    );

    let to = tempfile::tempdir().unwrap();
    let (receiver, _) = SnapshotStore::open(to.path(), None, Offload::Threads, empty(), None).unwrap();
    let torn = receive(to.path(), &bytes[..bytes.len() - 3], &receiver, &meta(50)).await;
    assert!(torn.unwrap_err().to_string().contains("it is truncated"));
    receive(to.path(), &bytes, &receiver, &meta(49))
        .await
        .unwrap_err();
    assert!(receiver.newest().is_none());
    assert!(
        files(to.path(), "part").is_empty(),
        "rejected snapshots are deleted"
    );

    let restored = receive(to.path(), &bytes, &receiver, &meta(50)).await.unwrap();
    assert_eq!(restored.state.content_digest(), state(50, 3_000).content_digest());
    assert_eq!(receiver.newest().unwrap().0, meta(50));
    assert!(files(to.path(), "part").is_empty());
    let (_, again) = SnapshotStore::open(to.path(), Some(id(50)), Offload::Threads, empty(), None).unwrap();
    assert_eq!(again.unwrap().meta, meta(50));
}

async fn receive(
    data: &Path,
    bytes: &[u8],
    store: &SnapshotStore,
    meta: &SnapshotMeta,
) -> io::Result<RestoredSnapshot> {
    let mut incoming = IncomingSnapshot::create(data, Offload::Threads).await.unwrap();
    for chunk in bytes.chunks(1_000) {
        incoming.write(Bytes::copy_from_slice(chunk)).await.unwrap();
    }
    Ok(store.install(meta, &incoming.finish(empty()).await?)?)
}

/// A file that is damaged after it was written must not be sent, because the receiver could not install it.
#[tokio::test]
async fn damaged_snapshot_is_not_sent_and_is_replaced() {
    let data = tempfile::tempdir().unwrap();
    let (store, _) = SnapshotStore::open(data.path(), None, Offload::Threads, empty(), None).unwrap();
    let file = store.write(&state(50, 3_000), &meta(50)).unwrap();
    file.open().await.unwrap();
    assert!(!store.set_damaged_aside().unwrap());

    let path = files(data.path(), "snapshot").remove(0);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    fs::write(&path, bytes).unwrap();
    let error = file.open().await.unwrap_err().to_string();
    assert!(error.contains(path.to_str().unwrap()), "{error}");
    assert!(store.set_damaged_aside().unwrap());
    assert!(store.newest().is_none());
    assert_eq!(files(data.path(), "damaged").len(), 1);

    let file = store.write(&state(50, 3_000), &meta(50)).unwrap();
    file.open().await.unwrap();
    assert!(!store.set_damaged_aside().unwrap());
}
