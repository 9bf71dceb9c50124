//! Decoders of the log's files for fuzzing; see [`crate::fuzzing`].

use std::fs;
use std::path::Path;

use bytes::Bytes;
use openraft::Membership;

use super::engine::Watermark;
use super::record::{self, BODY, CHECKSUM};
use super::watermark::{SLOT_BYTES, WatermarkFile};
use crate::config::{Entry, LeaderId, LogId, Payload, Vote};
use crate::formats;
use crate::parts::Part;

/// Decodes the record of an entry.
pub fn log_record(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), with_checksum(bytes)] {
        // Expect the index that the record contains.
        let index = bytes.get(21..).and_then(<[u8]>::first_chunk);
        let index = index.map_or(0, |index| u64::from_le_bytes(*index));
        let Ok(entry) = record::decode_entry(index, &bytes) else {
            continue;
        };
        assert_eq!(
            record::decode_log_id(index, &bytes),
            Ok(entry.log_id),
            "both functions return the same log id"
        );
        let again = record::encode_entry(&entry);
        assert_eq!(record::decode_entry(index, &again), Ok(entry), "an entry changed");
    }
}

/// Decodes a stored value: a vote, a log id or a watermark.
pub fn log_value(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), with_checksum(bytes)] {
        if let Ok(vote) = record::decode_value::<formats::Vote>(&bytes) {
            assert_eq!(record::decode_value(&record::encode_value(&vote)), Ok(vote));
        }
        if let Ok(id) = record::decode_value::<Option<formats::LogId>>(&bytes) {
            assert_eq!(record::decode_value(&record::encode_value(&id)), Ok(id));
        }
        if let Ok(watermark) = record::decode_value::<(u64, Watermark)>(&bytes) {
            assert_eq!(
                record::decode_value(&record::encode_value(&watermark)),
                Ok(watermark)
            );
        }
    }
}

/// Decodes a watermark file.
pub fn log_mark(bytes: &[u8]) {
    for bytes in [bytes.to_vec(), with_slots(bytes)] {
        in_folder("mark", &bytes, |folder| {
            let path = folder.join("mark");
            if let Ok((file, found)) = WatermarkFile::open(&path) {
                let watermark = Watermark {
                    last: Some(id(7)),
                    ..found.unwrap_or_default()
                };
                file.write(&watermark).expect("the file is open");
                let (_, again) = WatermarkFile::open(&path).expect("it was just written");
                assert_eq!(again, Some(watermark), "the last watermark is returned");
            }
        });
    }
}

/// Writes a temporary file, calls `work` with its folder, and deletes both.
fn in_folder<T>(name: &str, bytes: &[u8], work: impl FnOnce(&Path) -> T) -> T {
    let folder = std::env::temp_dir().join(format!("regent-fuzzing-{}", rand::random::<u64>()));
    let file = folder.join(name);
    let parent = file.parent().expect("it is below the folder");
    fs::create_dir_all(parent).expect("the temporary folder can be written");
    fs::write(&file, bytes).expect("the temporary folder can be written");
    let result = work(&folder);
    fs::remove_dir_all(&folder).expect("the folder is ours");
    result
}

/// Returns one entry of each kind.
pub(crate) fn entries() -> Vec<Entry> {
    let membership = Membership::new_with_defaults(vec![[1, 2].into(), [1].into()], [1, 2]);
    let part = Part::whole(Bytes::from_static(b"body"));
    let payloads = [
        Payload::Blank,
        Payload::Normal(part),
        Payload::Membership(membership),
    ];
    (5..)
        .zip(payloads)
        .map(|(index, payload)| Entry {
            log_id: id(index),
            payload,
        })
        .collect()
}

/// Returns the record with a valid version and checksum.
fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if bytes.len() >= BODY {
        bytes[0] = 1;
        let checksum = crc32fast::hash(&bytes[BODY..]);
        bytes[CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
    }
    bytes
}

/// Returns the watermark file with valid checksums in both slots.
fn with_slots(bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for slot in bytes.chunks_mut(SLOT_BYTES) {
        let Some((len, rest)) = slot.split_first_chunk_mut() else {
            continue;
        };
        let len = usize::from(u16::from_le_bytes(*len));
        if let Some(value) = rest.get_mut(..len) {
            let right = with_checksum(value);
            value.copy_from_slice(&right);
        }
    }
    bytes
}

/// Returns seed inputs: encoded entries and values.
#[must_use]
pub fn log_records() -> Vec<Vec<u8>> {
    let values = [
        record::encode_value(&formats::Vote::from(Vote::new(3, 1))),
        record::encode_value(&Some(formats::LogId::from(id(4)))),
        record::encode_value(&(
            4_u64,
            Watermark {
                last: Some(id(4)),
                vote: None,
            },
        )),
    ];
    let entries = entries();
    entries.iter().map(record::encode_entry).chain(values).collect()
}

fn id(index: u64) -> LogId {
    LogId {
        leader_id: LeaderId { term: 3, node_id: 1 },
        index,
    }
}
