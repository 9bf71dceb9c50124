//! Space on the disk of a store or an agent, and the parts of it that saves may take.

use serde::{Deserialize, Serialize};

use crate::limits::MAX_STORE_RESERVE_BYTES;

/// Space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say everything")]
pub struct Disk {
    pub free: u64,
    pub size: u64,
}

impl Disk {
    /// Returns the bytes that saves leave free.
    pub fn reserve(&self) -> u64 {
        (self.size / 10).min(MAX_STORE_RESERVE_BYTES)
    }

    /// Returns the bytes that new changes can take.
    pub fn room(&self) -> u64 {
        self.free.saturating_sub(self.reserve())
    }

    /// Returns the bytes that anything else can take. It leaves as much as the reserve for new changes.
    pub fn spare(&self) -> u64 {
        self.room().saturating_sub(self.reserve())
    }

    /// Returns true if the log should get this measurement instead of an earlier one.
    pub fn replaces(&self, recorded: Option<Self>) -> bool {
        let Some(recorded) = recorded.filter(|recorded| recorded.size == self.size) else {
            return true;
        };
        self.free.abs_diff(recorded.free) > recorded.unreported_change()
    }

    /// Returns the fullest disk for which the log can still have this measurement.
    pub(crate) fn at_worst(self) -> Self {
        Self {
            free: self.free.saturating_sub(self.unreported_change()),
            ..self
        }
    }

    /// Each report is a log entry, so the spare space must have changed by an eighth, and by a thousandth of the disk.
    fn unreported_change(&self) -> u64 {
        (self.spare() / 8).max(self.size / 1_000)
    }
}
