//! Errors of restore and recovery.

use std::io;
use std::path::{Path, PathBuf};

use regent_types::NodeId;

use crate::folder::FolderError;
use crate::log::LogError;
use crate::snapshot::SnapshotError;

/// Reason why a restore or recovery failed. No existing folder was changed.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The folder for the new cluster is not empty.
    #[error(
        "{} is not empty: choose a new folder for the new cluster, or move this one away",
        .0.display()
    )]
    NotEmpty(PathBuf),
    /// The folder is not the data folder of a node.
    #[error("{} is not the data folder of a node: it contains no log", .0.display())]
    NoData(PathBuf),
    /// The node of this folder never joined or formed a cluster.
    #[error("the node of {} never joined a cluster: there is nothing to recover", .0.display())]
    NeverFormed(PathBuf),
    /// Two folders belong to the same node.
    #[error("{} and {} both belong to node {node}: pass only the folder that the node used last", one.display(), other.display())]
    DuplicateNode {
        /// Id of the node.
        node: NodeId,
        /// The first folder.
        one: PathBuf,
        /// The second folder.
        other: PathBuf,
    },
    /// Two folders belong to different clusters.
    #[error("{} belongs to cluster {here}, but {} to cluster {there}: pass only folders of one cluster", one.display(), other.display())]
    DifferentClusters {
        /// The first folder.
        one: PathBuf,
        /// Cluster of the first folder.
        here: String,
        /// The second folder.
        other: PathBuf,
        /// Cluster of the second folder.
        there: String,
    },
    /// The backup or a snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A log cannot be read or written.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A folder is in use or cannot be opened.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The log entries of a folder cannot be applied.
    #[error("cannot apply the log of {}", path.display())]
    Replay {
        /// The data folder.
        path: PathBuf,
        /// Error of the log or the state machine.
        #[source]
        source: io::Error,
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

/// Returns a function that adds the path and the failed operation to an I/O error.
pub(super) fn failed(path: &Path, what: &'static str) -> impl FnOnce(io::Error) -> OfflineError {
    move |source| OfflineError::Io {
        path: path.to_owned(),
        what,
        source,
    }
}
