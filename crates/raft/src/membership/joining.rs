//! Prepares the data folder of a node that joins an existing cluster.
//!
//! The folder gets a random id before the node asks to join, and the response of the cluster is stored before
//! the node starts. If the process crashes in between, it can ask again, because the folder keeps its id.

use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_types::{ClusterId, NodeId, Revision};

use super::identity_store;
use super::manifest::{ClusterManifest, IdentityRecord, Incarnation, ManifestMember};
use crate::config::Member;
use crate::error::StartError;
use crate::log::Log;
use crate::options::Storage;

/// A member of the cluster to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    /// Id of the member.
    pub id: NodeId,
    /// Random id of the member's data folder.
    pub incarnation: [u8; 16],
    /// `host:port` of the member's peer transport.
    pub peer: String,
    /// Base address of the member's HTTP API.
    pub http: String,
}

/// The data folder of a node that is about to join a cluster.
pub struct JoiningFolder {
    log: Log,
    record: IdentityRecord,
    data: PathBuf,
}

impl JoiningFolder {
    /// Opens the folder. A new folder gets a random id.
    ///
    /// # Errors
    /// The folder is in use, is damaged, or belongs to another node.
    pub async fn open(data: &Path, node: NodeId) -> Result<Self, StartError> {
        let (log, ()) = Storage::Disk.open_log(data, || ()).await?;
        let record = if let Some(record) = identity_store::load_for(&log, data, node)? {
            record
        } else {
            let record = IdentityRecord::new(node);
            identity_store::store(&log, &record).await?;
            record
        };
        Ok(Self {
            log,
            record,
            data: data.to_owned(),
        })
    }

    /// Returns the cluster that the folder already belongs to.
    pub fn cluster(&self) -> Option<&str> {
        self.record
            .manifest
            .as_ref()
            .map(|manifest| manifest.cluster.as_str())
    }

    /// Returns the random id of the folder.
    pub fn incarnation(&self) -> [u8; 16] {
        self.record.incarnation.0
    }

    /// Gives the folder the id under which the cluster has admitted it, before [`JoiningFolder::settle`].
    ///
    /// That id must come from a file in this folder that is deleted before the node first votes. Otherwise an empty folder could
    /// take the place of one with votes.
    pub fn set_incarnation(&mut self, incarnation: [u8; 16]) {
        self.record.incarnation = Incarnation(incarnation);
    }

    /// Stores the cluster that admitted this node and the revision of the admission. `members` must include
    /// this node.
    ///
    /// # Errors
    /// The log cannot be written.
    pub async fn settle(
        &mut self,
        cluster: &ClusterId,
        at: Revision,
        members: Vec<MemberInfo>,
    ) -> Result<(), StartError> {
        let members = members.into_iter().map(|known| {
            let listed = ManifestMember {
                incarnation: Incarnation(known.incarnation),
                member: Member {
                    peer: known.peer,
                    http: known.http,
                },
            };
            (known.id.0, listed)
        });
        self.record.manifest = Some(ClusterManifest {
            cluster: cluster.to_string(),
            members: members.collect(),
        });
        self.record.joined = Some(at.0);
        identity_store::store(&self.log, &self.record).await?;
        tracing::info!(node = self.record.node, %cluster, data = %self.data.display(), "joined the cluster");
        Ok(())
    }

    /// Closes the folder, so that a node can open it.
    pub async fn close(self) {
        /// At most one small record is queued. A disk that needs longer is failing.
        const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
        let mut ended = self.log.ended();
        drop(self.log);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, ended.changed()).await;
    }
}
