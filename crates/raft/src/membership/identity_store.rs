//! Stores the identity record in the metadata of the log.
//!
//! A log with entries or votes but without an identity record is damaged.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::timeout;

use super::identity::NodeIdentity;
use super::manifest::{ClusterManifest, IdentityRecord};
use crate::codec::CodecError;
use crate::error::StartError;
use crate::folder::USE_ITS_VERSION;
use crate::log::{Log, LogError};

/// Name of the identity record in the log's metadata.
const IDENTITY: &str = "identity";
/// Name of the metadata that marks a log as older than its node's acknowledgements.
const ROLLED_BACK: &str = "rolled-back";
/// Name of the metadata with the log index at which the state has differed from the majority's.
const DIVERGED: &str = "diverged";

/// Reads the identity record of a data folder, or returns `None` if the folder is new.
pub(crate) fn load(log: &Log, data: &Path) -> Result<Option<IdentityRecord>, LogError> {
    let damaged = |what| LogError::Damaged {
        place: data.display().to_string(),
        what,
    };
    let Some(bytes) = log.get_metadata(IDENTITY)? else {
        if log.is_pristine() {
            return Ok(None);
        }
        return Err(damaged("the identity record is missing".to_owned()));
    };
    match IdentityRecord::decode(&bytes) {
        Ok(record) => Ok(Some(record)),
        Err(error @ (CodecError::Version { .. } | CodecError::Unreleased)) => Err(LogError::Format {
            place: data.display().to_string(),
            what: format!("the identity record has {error}"),
            advice: USE_ITS_VERSION,
        }),
        Err(error @ (CodecError::Empty | CodecError::Malformed(_))) => {
            Err(damaged(format!("the identity record is invalid: {error}")))
        }
    }
}

/// Like [`load`], but fails if the data folder belongs to another node.
pub(crate) fn load_for(log: &Log, data: &Path, node: NodeId) -> Result<Option<IdentityRecord>, StartError> {
    let Some(record) = load(log, data)? else {
        return Ok(None);
    };
    if record.node != node.0 {
        return Err(StartError::NodeIdChanged {
            data: data.to_owned(),
            found: NodeId(record.node),
            given: node,
        });
    }
    if log.get_metadata(ROLLED_BACK)?.is_some() {
        return Err(StartError::RolledBack(node));
    }
    Ok(Some(record))
}

/// Returns the log index of [`IdentityStore::mark_diverged`].
pub(crate) fn diverged_at(log: &Log) -> Result<Option<u64>, LogError> {
    let mark = log.get_metadata(DIVERGED)?;
    Ok(mark.map(|bytes| bytes.first_chunk().copied().map_or(0, u64::from_le_bytes)))
}

/// Stores the identity record. It is durable when this returns.
pub(crate) async fn store(log: &Log, record: &IdentityRecord) -> Result<(), LogError> {
    log.put_metadata(IDENTITY, &record.encode()).await
}

/// Stores the cluster manifest of a running node, and closes the log when the node stops.
pub(crate) struct IdentityStore {
    identity: Arc<NodeIdentity>,
    /// `None` once the node is stopping.
    log: Mutex<Option<Log>>,
    manifest_stored: Notify,
}

impl IdentityStore {
    pub(crate) fn new(identity: Arc<NodeIdentity>, log: Log) -> Self {
        Self {
            identity,
            log: Mutex::new(Some(log)),
            manifest_stored: Notify::new(),
        }
    }

    /// Stores the cluster manifest durably, then uses it as this node's identity.
    pub(crate) async fn store_manifest(&self, manifest: ClusterManifest) -> Result<(), String> {
        let record = self
            .identity
            .with_manifest(manifest)
            .map_err(|error| error.to_string())?;
        let log = self.log.lock().clone().ok_or("the node is stopping")?;
        store(&log, &record).await.map_err(|error| error.to_string())?;
        self.identity.adopt(record);
        self.manifest_stored.notify_waiters();
        Ok(())
    }

    /// Marks the data folder durably, so that no node starts with it again.
    pub(crate) async fn mark_rolled_back(&self) {
        let log = self.log.lock().clone();
        if let Some(log) = log
            && let Err(error) = log.put_metadata(ROLLED_BACK, &[1]).await
        {
            tracing::error!(%error, "failed to mark the data folder as outdated; do not start this node again");
        }
    }

    /// Marks the data folder durably, so that its node stays out of service after a restart. Its snapshots may have the wrong
    /// records, and the next comparison of the tables can be days away.
    pub(crate) async fn mark_diverged(&self, index: u64) {
        let log = self.log.lock().clone();
        if let Some(log) = log
            && let Err(error) = log.put_metadata(DIVERGED, &index.to_le_bytes()).await
        {
            tracing::error!(%error, "failed to mark the data folder as diverged; do not start this node again");
        }
    }

    /// Waits until a manifest is stored after this call.
    pub(crate) fn manifest_stored(&self) -> Notified<'_> {
        self.manifest_stored.notified()
    }

    /// Releases this handle to the log and waits until the log is closed, but at most for `limit`.
    pub(crate) async fn close_log(&self, limit: Duration) {
        let log = self.log.lock().take();
        if let Some(log) = log {
            // Ends once all queued writes are done and the engine is closed.
            let mut ended = log.ended();
            drop(log);
            let _ = timeout(limit, ended.changed()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::MemoryDisk;

    /// The remedy for damage is to give up the folder.
    #[tokio::test]
    async fn folder_of_another_version_is_not_called_damaged() {
        let log = Log::open(MemoryDisk::default().engine()).unwrap();
        for (bytes, expected) in [
            (&b"RGNT\x09"[..], "format version 9"),
            (&b"\x01"[..], "before release 0.1"),
        ] {
            log.put_metadata(IDENTITY, bytes).await.unwrap();
            let error = load(&log, Path::new("data")).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("damaged"), "{error}");
        }
    }
}
