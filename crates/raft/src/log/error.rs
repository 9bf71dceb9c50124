//! Errors of the log.

use std::io;
use std::path::PathBuf;

use super::record::RecordError;
use crate::folder::{FolderError, advice_for_format};

/// Reason why the log failed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The log is damaged. It cannot be repaired, because the missing entries may have been acknowledged.
    #[error(
        "the raft log in {place} is damaged: {what}; \
         move the data folder away and let this machine rejoin as a learner under a new node id \
         (never start it empty under the old id, because it could vote twice)"
    )]
    Damaged {
        /// Data folder of the log.
        place: String,
        /// Description of the damage, with the index if known.
        what: String,
    },
    /// Another version of Regent wrote the data folder in a format that this one cannot read.
    #[error("another version of Regent wrote {place}: {what}; {advice}")]
    Format {
        /// The data folder.
        place: String,
        /// The record and its format version.
        what: String,
        /// Next step for the operator.
        advice: &'static str,
    },
    /// The data folder cannot be used.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// sled failed.
    #[error("the storage engine of the raft log in {place} failed")]
    Engine {
        /// Data folder of the log.
        place: String,
        /// Error of sled.
        #[source]
        source: ::sled::Error,
    },
    /// A file operation failed.
    #[error("{}: {what}", path.display())]
    File {
        /// The file or folder.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// Error of the operating system.
        #[source]
        source: io::Error,
    },
    /// An earlier error stopped the log. It accepts no further writes.
    #[error("the raft log has stopped after an error: {0}")]
    Poisoned(String),
    /// The writer has ended because the node is stopping.
    #[error("the raft log is closed")]
    Closed,
    /// A metadata value is too large.
    #[error("metadata {name:?} has {len} bytes; the maximum is {limit}")]
    MetadataTooLarge {
        /// Name of the value.
        name: String,
        /// Size of the value in bytes.
        len: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
}

impl LogError {
    /// Returns the error for a record that cannot be decoded.
    pub(super) fn invalid(place: String, record: &str, error: &RecordError) -> Self {
        if let RecordError::Version(found) = error {
            let what = format!("{record} has format version {found}, which this build does not support");
            let advice = advice_for_format((*found).into());
            return Self::Format { place, what, advice };
        }
        let what = format!("{record} is invalid: {error}");
        Self::Damaged { place, what }
    }

    /// Returns the error and its causes as one line.
    pub(super) fn describe(&self) -> String {
        let mut text = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(inner) = cause {
            text.push_str(": ");
            text.push_str(&inner.to_string());
            cause = inner.source();
        }
        text
    }
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> Self {
        io::Error::other(error.describe())
    }
}
