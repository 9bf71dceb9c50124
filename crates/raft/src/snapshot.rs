//! Snapshots: the whole replicated state in one file.
//!
//! A new snapshot is written to a temporary file, synced and renamed, and then the folder is synced. Only
//! then is openraft told about it, because openraft purges the log entries that a snapshot covers.
//!
//! - [`format`] defines the file format, which backups also use.
//! - [`file`] opens snapshots for sending and receives them.
//! - [`schedule`] decides when a snapshot is taken.
//! - [`store`] keeps the newest snapshots and selects the one to restore at startup.

mod error;
mod file;
pub(crate) mod format;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub(crate) mod schedule;
mod store;

#[cfg(test)]
mod tests;

pub use self::error::SnapshotError;
pub(crate) use self::file::{IncomingSnapshot, SnapshotFile};
pub(crate) use self::store::SnapshotStore;
