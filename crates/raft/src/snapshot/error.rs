//! Errors of snapshots.

use std::io;
use std::path::PathBuf;

use regent_types::consensus::UnsupportedLevel;

use crate::folder::advice_for_format;

/// Reason why a snapshot could not be read, written or found.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file is damaged.
    #[error("the snapshot {} is damaged: {what}", path.display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// Description of the damage.
        what: String,
    },
    /// The file has a format version that this build does not support.
    #[error(
        "the snapshot {} has format version {found}, but this build supports version {supported}: {}",
        path.display(),
        advice_for_format(*found)
    )]
    Version {
        /// The snapshot file.
        path: PathBuf,
        /// Version of the file.
        found: u16,
        /// Version that this build supports.
        supported: u16,
    },
    /// The checksums match, but the content is not in the format of this build.
    #[error(
        "the snapshot {} has valid checksums, but this build cannot read its content ({what}): use the version of \
         Regent that wrote it",
        path.display()
    )]
    Content {
        /// The snapshot file.
        path: PathBuf,
        /// Error of the decoder.
        what: String,
    },
    /// The cluster's feature level is higher than this program supports.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// Entries are missing between the newest readable snapshot and the start of the log.
    #[error(
        "the log begins after index {purged}, but {found}; \
         copy the newest *.snapshot of another node into {} and start again; if there is none, \
         move the data folder away and let this machine rejoin as a learner under a new node id \
         (never start it empty under the old id, because it could vote twice)",
        folder.display()
    )]
    Unreachable {
        /// Index of the last purged entry.
        purged: u64,
        /// The snapshots that were found and why they cannot be used.
        found: String,
        /// The snapshot folder.
        folder: PathBuf,
    },
    /// A file operation failed.
    #[error("{}: {what}", path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// Error of the operating system.
        #[source]
        source: io::Error,
    },
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        let mut text = error.to_string();
        if let Some(cause) = std::error::Error::source(&error) {
            text.push_str(": ");
            text.push_str(&cause.to_string());
        }
        Self::other(text)
    }
}
