//! Snapshots: the whole replicated state in one file.
//!
//! A new snapshot is written to a temporary file, synced and renamed, and then the folder is synced. Only
//! then is openraft told about it, because openraft purges the log entries that a snapshot covers.
//!
//! - [`format`] defines the file format, which backups also use.
//! - [`erase`] replaces the log and the older snapshots by a new one, so that deleted values leave the disk.
//! - [`file`] opens snapshots for sending and receives them.
//! - [`schedule`] decides when a snapshot is taken.
//! - [`store`] keeps the newest snapshots and selects the one to restore at startup.

pub(crate) mod erase;
mod error;
mod file;
pub(crate) mod format;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod room;
pub(crate) mod schedule;
mod store;

/// Under load, one entry per this many records must follow a snapshot before the next one. Snapshots then use at most a
/// fifth of the processor time of the writes.
const RECORDS_PER_ENTRY_UNDER_LOAD: u64 = 4;

/// Returns whether a snapshot is due under load.
pub(crate) fn is_due(state: &dyn crate::State, entries_since_last: u64) -> bool {
    entries_since_last >= state.snapshot_cost() / RECORDS_PER_ENTRY_UNDER_LOAD
}

#[cfg(test)]
mod tests;

pub use self::error::SnapshotError;
pub(crate) use self::file::{IncomingSnapshot, SnapshotFile};
pub(crate) use self::store::{ReadAhead, SnapshotStore, check_format};
