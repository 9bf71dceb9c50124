//! Rolling digest of the replicated state, by which nodes detect that they have diverged.
//!
//! Each operation hashes the previous digest, the revision, the result and all changed records. So nodes that differ
//! once differ forever, and the first revision at which they differ can be found.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use regent_types::Revision;

use super::codec;
use super::tables::RecordKind;
use crate::level::supported_level;
use crate::outcome::Applied;

/// Kind of a change. Distinguishes changes whose data have equal bytes. Variants are only appended.
#[derive(Debug, Serialize)]
pub(crate) enum Change {
    Put(RecordKind),
    Removed(RecordKind),
    Usage,
    KeyRecorded,
    KeyRemoved,
    EventDropped,
    TimeCorrected,
}

/// Bytes that the current operation adds to the digest. Reused between operations to avoid allocations.
#[derive(Debug, Default)]
pub(crate) struct Contribution(Vec<u8>);

/// A larger buffer is freed after the operation, so that one large operation does not pin its memory.
const KEEP_BYTES: usize = 256 << 10;

impl Contribution {
    pub(crate) fn begin(&mut self, digest: u64, revision: Revision) {
        self.0.clear();
        self.0.extend_from_slice(&digest.to_le_bytes());
        self.0.extend_from_slice(&revision.0.to_le_bytes());
    }

    /// Adds a change with its data.
    pub(crate) fn add<T: Serialize + ?Sized>(&mut self, change: &Change, data: &T) {
        codec::append(&mut self.0, supported_level(), &(change, data))
            .expect("the highest level has everything");
    }

    pub(crate) fn finish(&mut self, applied: &Applied) -> u64 {
        codec::append(&mut self.0, supported_level(), applied).expect("the highest level has everything");
        let digest = xxh3_64(&self.0);
        if self.0.capacity() > KEEP_BYTES {
            self.0 = Vec::new();
        }
        digest
    }
}

impl Clone for Contribution {
    /// Clones of a state start with an empty buffer.
    fn clone(&self) -> Self {
        Self::default()
    }
}
