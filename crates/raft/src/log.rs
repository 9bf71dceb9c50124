//! The replicated log, the vote and small metadata values.
//!
//! - [`Engine`](engine::Engine) is the storage interface: records by index, values by name, and a sync that
//!   makes all earlier writes durable. [`sled`] implements it on disk. [`memory`] implements it for tests and
//!   simulations, and loses unsynced writes in a simulated crash.
//! - [`record`] adds a format version, a checksum, the term and the index to every record. This detects
//!   damaged and misplaced records with any engine.
//! - [`store::Log`] is openraft's log storage. It keeps the latest entries in memory. One [`writer`] thread
//!   writes and syncs batches, then confirms them in order. After the first error the log refuses all further
//!   writes.
//!
//! Invariant: every confirmed write survives a crash, or the node refuses to start. sled silently truncates
//! its log at the first damaged record. Therefore the engine also stores the last durable entry and vote
//! outside of sled (see [`watermark`]).

mod engine;
mod error;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod memory;
mod progress;
mod record;
mod recovery;
mod sled;
mod state;
mod store;
mod tail;
mod watermark;
mod writer;

#[cfg(test)]
mod tests;

pub use self::error::LogError;
pub use self::memory::MemoryDisk;
pub(crate) use self::progress::{LogPosition, LogProgress, SyncTimes};
#[cfg(feature = "testing")]
pub(crate) use self::record::encode_entry;
pub(crate) use self::store::Log;

/// sled does not support two databases in one process, but tests run as threads of one process.
#[cfg(test)]
pub(crate) static ONE_SLED: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
#[cfg(test)]
pub(crate) use self::engine::Watermark;
