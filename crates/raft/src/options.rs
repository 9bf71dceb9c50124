//! Settings that a node is started with.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use regent_types::NodeId;

use crate::config::SnapshotPolicy;
use crate::error::StartError;
use crate::log::{Log, MemoryDisk};
use crate::offload::Offload;
use crate::sockets::Sockets;
use crate::timing::Timing;

/// Settings of one cluster member.
#[derive(Debug)]
pub struct Options {
    /// Id of this node. It must be in `members` at the first start and never changes for a data folder.
    pub node: NodeId,
    /// Folder for the log, the vote and snapshots. Created if missing.
    pub data: PathBuf,
    /// Listen address of the peer transport.
    pub listen: SocketAddr,
    /// `host:port` at which the other members reach this node's peer transport.
    pub advertise_peer: String,
    /// Base address of this node's public HTTP API. Other nodes use it for redirects and status.
    pub advertise_http: String,
    /// Peer addresses of all members, including this node. Must be the same on every node at the first start;
    /// later starts only use the addresses.
    pub members: BTreeMap<NodeId, String>,
    /// Secret shared by all members.
    pub secret: ClusterSecret,
    /// Raft timeouts.
    pub timing: Timing,
    /// Decides when snapshots are taken.
    pub snapshots: SnapshotPolicy,
    /// Socket that already listens; replaces `listen`. Lets a test bind port 0 and read the assigned port.
    pub listener: Option<TcpListener>,
    /// Network between the nodes: [`Tcp`](crate::Tcp) or [`Tls`](crate::Tls); simulations pass their own.
    pub sockets: Arc<dyn Sockets>,
    /// Storage of the log and the vote.
    pub storage: Storage,
}

/// Storage of the log and the vote. Snapshots are always files in [`Options::data`].
#[derive(Clone, Debug)]
pub enum Storage {
    /// A sled database in [`Options::data`]. Only one such node can run per process.
    Disk,
    /// An in-memory store, for tests that run several nodes in one process. It outlives the node, so a node
    /// can be restarted on it.
    Memory(MemoryDisk),
}

impl Storage {
    /// Opens the log, and runs `beside` while a log on disk is verified. `data` is the data folder of the node.
    pub(crate) async fn open_log<T: Send + 'static>(
        self,
        data: &Path,
        beside: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(Log, T), StartError> {
        if let Self::Memory(disk) = self {
            return Ok((Log::in_memory(disk)?, beside()));
        }
        let data = data.to_owned();
        let opened = Offload::Threads.run(move || Log::on_disk_beside(&data, beside));
        Ok(opened
            .await
            .map_err(|error| StartError::Raft(error.to_string()))??)
    }
}

/// Minimum length of a cluster secret in bytes. A shorter one could be brute-forced from one recorded
/// handshake.
pub const MIN_SECRET_BYTES: usize = 16;

/// Secret that every member must prove to know when it connects. Never sent and never logged.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("ClusterSecret(..)")]
pub struct ClusterSecret(Arc<[u8]>);

/// Returned if a cluster secret has fewer than [`MIN_SECRET_BYTES`] bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cluster secret has {0} bytes, but needs at least {MIN_SECRET_BYTES}: use a longer secret")]
pub struct SecretTooShort(pub usize);

impl ClusterSecret {
    /// Creates a secret. Surrounding white space, such as a trailing newline of the file, is removed.
    pub fn new(secret: impl AsRef<[u8]>) -> Result<Self, SecretTooShort> {
        let secret = secret.as_ref().trim_ascii();
        if secret.len() < MIN_SECRET_BYTES {
            return Err(SecretTooShort(secret.len()));
        }
        Ok(Self(Arc::from(secret)))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_hidden_in_debug_output_and_has_minimum_length() {
        let secret = ClusterSecret::new("  sixteen bytes or more\n").unwrap();
        assert_eq!(secret, ClusterSecret::new("sixteen bytes or more").unwrap());
        assert_eq!(format!("{secret:?}"), "ClusterSecret(..)");
        assert_eq!(ClusterSecret::new("short"), Err(SecretTooShort(5)));
    }
}
