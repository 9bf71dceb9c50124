//! Recorded results of requests with an idempotency key.

use std::sync::Arc;

use imbl::OrdMap;
use regent_types::{Principal, Revision};
use serde::{Deserialize, Serialize};

use super::codec;
use super::record::OVERHEAD;
use crate::limits::HISTORY_PART;
use crate::outcome::Applied;
use crate::time::Timestamp;

/// Maximum number of idempotency keys.
pub const MAX_RECORDED: usize = 100_000;
/// Maximum number of idempotency keys per user or agent. Operators are exempt.
pub const MAX_RECORDED_EACH: usize = 20_000;
/// Maximum size of the recorded results per user or agent, in bytes. Operators are exempt.
pub const MAX_RECORDED_BYTES_EACH: u64 = 16 << 20;
/// Maximum size of all recorded results in bytes.
pub const MAX_RECORDED_BYTES: u64 = 256 << 20;

/// Result that is returned when an idempotency key is used again. A change set has another form `A` of the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecordedResult<A = Applied> {
    pub(crate) key: [u8; 16],
    /// User or agent that used the key.
    pub(crate) by: Option<Principal>,
    pub(crate) body: [u8; 16],
    pub(crate) at: Timestamp,
    pub(crate) revision: Revision,
    pub(crate) applied: A,
}

impl<A> RecordedResult<A> {
    /// Returns a copy with another form of the result.
    pub(crate) fn with<B>(&self, applied: B) -> RecordedResult<B> {
        RecordedResult {
            key: self.key,
            by: self.by.clone(),
            body: self.body,
            at: self.at,
            revision: self.revision,
            applied,
        }
    }
}

/// All recorded results. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RecordedResults {
    pub(crate) by_key: OrdMap<[u8; 16], Arc<RecordedResult>>,
    all: KeyIndex,
    by_principal: OrdMap<Principal, KeyIndex>,
}

impl RecordedResults {
    /// Adds a result, or replaces that of the same key.
    pub(crate) fn insert(&mut self, recorded: &Arc<RecordedResult>) {
        let bytes = codec::size(&recorded.applied);
        if let Some(old) = self.by_key.insert(recorded.key, recorded.clone()) {
            self.remove_from_indexes(&old);
        }
        if let Some(by) = &recorded.by {
            let keys = self.by_principal.entry(by.clone()).or_default();
            keys.add(recorded, bytes);
        }
        self.all.add(recorded, bytes);
    }

    pub(crate) fn remove(&mut self, key: [u8; 16]) {
        if let Some(old) = self.by_key.remove(&key) {
            self.remove_from_indexes(&old);
        }
    }

    fn remove_from_indexes(&mut self, recorded: &RecordedResult) {
        let bytes = codec::size(&recorded.applied);
        self.all.remove(recorded, bytes);
        if let Some(by) = &recorded.by
            && let Some(keys) = self.by_principal.get_mut(by)
        {
            keys.remove(recorded, bytes);
            if keys.by_time.is_empty() {
                self.by_principal.remove(by);
            }
        }
    }

    /// Returns the oldest key with its time.
    pub(crate) fn oldest(&self) -> Option<(Timestamp, [u8; 16])> {
        self.all.by_time.get_min().map(|((at, _), key)| (*at, *key))
    }

    /// Returns the next key to delete if this user or agent, or the cluster, has too many.
    pub(crate) fn beyond_limits(&self, of: Option<&Principal>, budget: u64) -> Option<[u8; 16]> {
        of.and_then(|of| self.by_principal.get(of))
            .and_then(|keys| keys.oldest_beyond(MAX_RECORDED_EACH, MAX_RECORDED_BYTES_EACH))
            .or_else(|| {
                self.all
                    .oldest_beyond(MAX_RECORDED, MAX_RECORDED_BYTES.min(budget / HISTORY_PART))
            })
    }

    /// Estimates their memory. A result that shares its record with a table counts too, because it outlives that record.
    pub(crate) fn bytes(&self) -> u64 {
        self.all.bytes + OVERHEAD * self.by_key.len() as u64
    }
}

/// Idempotency keys by time, and the total size of their results.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct KeyIndex {
    by_time: OrdMap<(Timestamp, Revision), [u8; 16]>,
    bytes: u64,
}

impl KeyIndex {
    fn add(&mut self, recorded: &RecordedResult, bytes: u64) {
        self.by_time
            .insert((recorded.at, recorded.revision), recorded.key);
        self.bytes += bytes;
    }

    fn remove(&mut self, recorded: &RecordedResult, bytes: u64) {
        self.by_time.remove(&(recorded.at, recorded.revision));
        self.bytes -= bytes;
    }

    /// Returns the oldest key if there are more keys or bytes than allowed.
    fn oldest_beyond(&self, keys: usize, bytes: u64) -> Option<[u8; 16]> {
        let is_beyond = self.by_time.len() > keys || self.bytes > bytes;
        if !is_beyond {
            return None;
        }
        self.by_time.get_min().map(|(_, key)| *key)
    }
}
