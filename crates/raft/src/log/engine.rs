//! Interface of the log's storage engines.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::error::LogError;
use crate::config::{LogId, Vote};
use crate::formats;

/// Maximum size of a metadata value in bytes. Larger values could leave sled's synced file.
pub(crate) const MAX_METADATA: usize = 4 * 1024;

/// Storage engine of the log. One writer thread writes; any thread reads. All methods block.
///
/// Writes must become durable in order: a crash may lose a suffix of the unsynced writes, but never a write
/// before one that survived.
pub(crate) trait Engine: Send + Sync + 'static {
    /// Stores records at `first` and the following indexes. The caller appends in order and never overwrites.
    /// An engine may store the records together, but must read and remove them individually.
    fn append(&self, first: u64, records: &[Vec<u8>]) -> Result<(), LogError>;

    /// Removes the record at `index`, if it exists.
    fn remove(&self, index: u64) -> Result<(), LogError>;

    /// Removes about `at_most` records from the front, all below `below`. Returns true if there may be more.
    fn purge(&self, below: u64, at_most: usize) -> Result<bool, LogError>;

    /// Copies the values and the records from `first` on into new storage, and deletes the old one with all that was ever removed.
    /// Previous writes become durable.
    fn rewrite(&self, _first: u64) -> Result<(), RewriteError> {
        Ok(())
    }

    /// Calls `visit` for the records in `range`, in order, until it returns `false`.
    ///
    /// Skips the last record of the log if a crash interrupted writing it.
    fn scan(&self, range: Range<u64>, visit: &mut Visit<'_>) -> Result<(), LogError>;

    /// Stores a value of at most [`MAX_METADATA`] bytes.
    fn put(&self, name: &str, value: &[u8]) -> Result<(), LogError>;

    /// Reads a value.
    fn get(&self, name: &str) -> Result<Option<Vec<u8>>, LogError>;

    /// Makes all previous writes durable, then stores the new watermark.
    fn sync(&self, watermark: &Watermark) -> Result<(), LogError>;

    /// Durably lowers the watermark. Must be called before removing entries that it covers.
    fn lower_watermark(&self, watermark: &Watermark) -> Result<(), LogError>;

    /// Returns the last watermark, or `None` if there is none.
    fn watermark(&self) -> Result<Option<Watermark>, LogError>;

    /// Returns the storage location for error messages: a folder, or "memory".
    fn place(&self) -> String;
}

/// Reason why [`Engine::rewrite`] has failed.
#[derive(Debug)]
pub(crate) enum RewriteError {
    /// The old storage is unchanged and still in use, for example because the disk has no room for the copy.
    Abandoned(LogError),
    /// The engine must not be used again.
    Fatal(LogError),
}

/// Receives an index and its record. Returns false to stop the scan.
pub(crate) type Visit<'a> = dyn FnMut(u64, &[u8]) -> Result<bool, LogError> + 'a;

/// Last entry and vote that are known to be durable. Other nodes may rely on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "StoredWatermark", from = "StoredWatermark")]
pub(crate) struct Watermark {
    /// The last durable entry.
    pub(crate) last: Option<LogId>,
    /// The last durable vote.
    pub(crate) vote: Option<Vote>,
}

#[derive(Serialize, Deserialize)]
struct StoredWatermark {
    last: Option<formats::LogId>,
    vote: Option<formats::Vote>,
}

impl From<Watermark> for StoredWatermark {
    fn from(watermark: Watermark) -> Self {
        Self {
            last: watermark.last.map(Into::into),
            vote: watermark.vote.map(Into::into),
        }
    }
}

impl From<StoredWatermark> for Watermark {
    fn from(stored: StoredWatermark) -> Self {
        Self {
            last: stored.last.map(Into::into),
            vote: stored.vote.map(Into::into),
        }
    }
}
