//! Decides which peers may connect to this node.
//!
//! A node that lost its data no longer knows its votes. If it voted again under its old id, two leaders could
//! be elected in the same term, and acknowledged writes could be lost. Therefore every data folder has a
//! random id (its incarnation). The members learn each other's ids when the cluster is formed or a node
//! joins, and reject connections from any other folder under the same node id.
//!
//! Invariant: a node only votes for peers that know the data folder in which its votes are stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use regent_types::{ClusterId, NodeId, Revision};
use sha2::{Digest, Sha256};

use super::manifest::{ClusterManifest, IdentityRecord, Incarnation};
use super::member_table::{MemberTable, MembershipStatus};
use super::refusal::Refusal;
use crate::options::ClusterSecret;
use crate::sockets::Sockets;
use crate::transport::wire::{ClusterName, Hello, Purpose};

/// Reason why a cluster manifest cannot be stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ManifestError {
    #[error("this node already belongs to cluster {0}")]
    OtherCluster(String),
    #[error("the cluster manifest does not contain this node's data folder")]
    NotListed,
}

/// This node's identity, and its knowledge of the other members' identities.
pub(crate) struct NodeIdentity {
    record: ArcSwap<IdentityRecord>,
    /// The members as configured at this start.
    configured_members: BTreeMap<NodeId, String>,
    member_table: MemberTable,
    secret: ClusterSecret,
    sockets: Arc<dyn Sockets>,
}

impl NodeIdentity {
    pub(crate) fn new(
        record: IdentityRecord,
        configured_members: BTreeMap<NodeId, String>,
        member_table: MemberTable,
        secret: ClusterSecret,
        sockets: Arc<dyn Sockets>,
    ) -> Self {
        Self {
            record: ArcSwap::from_pointee(record),
            configured_members,
            member_table,
            secret,
            sockets,
        }
    }

    pub(crate) fn sockets(&self) -> &dyn Sockets {
        &*self.sockets
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.record.load().node)
    }

    pub(crate) fn incarnation(&self) -> Incarnation {
        self.record.load().incarnation
    }

    pub(crate) fn secret(&self) -> &ClusterSecret {
        &self.secret
    }

    /// Returns the cluster manifest, or `None` if the cluster is not formed yet.
    pub(crate) fn manifest(&self) -> Option<ClusterManifest> {
        self.record.load().manifest.clone()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        let record = self.record.load();
        record
            .manifest
            .as_ref()
            .and_then(|manifest| ClusterId::new(&manifest.cluster).ok())
    }

    /// Returns the configured members as one line; equal lists give equal lines.
    pub(crate) fn members_text(&self) -> String {
        members_text(&self.configured_members)
    }

    /// Returns the cluster as named in the handshake.
    pub(crate) fn cluster_name(&self) -> ClusterName {
        match &self.record.load().manifest {
            Some(manifest) => ClusterName::Formed(manifest.cluster.clone()),
            None => ClusterName::Forming(hash(&self.members_text())),
        }
    }

    /// Returns true if this node forms the cluster: the initial member with the lowest id.
    pub(crate) fn is_bootstrap_node(&self) -> bool {
        self.record.load().joined.is_none() && self.configured_members.keys().next() == Some(&self.node())
    }

    /// Returns true if the refusal means that this node can never become a member again and must stop.
    pub(crate) fn is_permanent(&self, refusal: &Refusal) -> bool {
        let record = self.record.load();
        refusal.is_permanent_for(NodeId(record.node), Revision(record.joined.unwrap_or(0)))
    }

    /// Returns the members in the cluster manifest.
    pub(crate) fn manifest_members(&self) -> Vec<NodeId> {
        let record = self.record.load();
        let members = record
            .manifest
            .iter()
            .flat_map(|manifest| manifest.members.keys());
        members.map(|id| NodeId(*id)).collect()
    }

    /// Returns the peer address of a node in the cluster manifest.
    pub(crate) fn manifest_address(&self, node: NodeId) -> Option<String> {
        let record = self.record.load();
        let listed = record.manifest.as_ref()?.members.get(&node.0)?;
        Some(listed.member.peer.clone())
    }

    /// Returns true if a node was removed from the cluster.
    pub(crate) fn was_removed(&self, node: NodeId) -> bool {
        self.member_table.status(node).0 == MembershipStatus::Removed
    }

    /// Returns the identity record with `manifest`. The caller must store it before calling
    /// [`NodeIdentity::adopt`].
    pub(crate) fn with_manifest(&self, manifest: ClusterManifest) -> Result<IdentityRecord, ManifestError> {
        let record = self.record.load();
        if let Some(ours) = &record.manifest {
            // The bootstrap node sends the manifest again if it crashed before it started openraft.
            return if ours.cluster == manifest.cluster {
                Ok(IdentityRecord::clone(&record))
            } else {
                Err(ManifestError::OtherCluster(ours.cluster.clone()))
            };
        }
        let listed = manifest.members.get(&record.node).map(|m| m.incarnation);
        if listed != Some(record.incarnation) {
            return Err(ManifestError::NotListed);
        }
        Ok(IdentityRecord {
            manifest: Some(manifest),
            ..IdentityRecord::clone(&record)
        })
    }

    /// Replaces the identity record. `record` must already be durable.
    pub(crate) fn adopt(&self, record: IdentityRecord) {
        self.record.store(Arc::new(record));
    }

    /// Checks the data folder of a server that this node connected to.
    pub(crate) fn check_server(&self, node: NodeId, given: Incarnation) -> Result<(), Refusal> {
        let record = self.record.load();
        match &record.manifest {
            None => Ok(()),
            // The address came from the Raft membership or from another member, so the server may have been
            // admitted while this node was away.
            Some(manifest) => self.check_data_folder(manifest, node, given, true),
        }
    }

    /// Checks a client that has already proven that it knows the cluster secret.
    pub(crate) fn check_client(&self, hello: &Hello, their_members: &str) -> Result<(), Refusal> {
        let record = self.record.load();
        let here = NodeId(record.node);
        let there = NodeId(hello.from);
        if hello.to != record.node {
            return Err(Refusal::WrongNode {
                wanted: NodeId(hello.to),
                found: here,
            });
        }
        // Until both nodes have stored the manifest, they may only exchange their identities.
        let identity_only = || match hello.purpose {
            Purpose::Identity => Ok(()),
            Purpose::Control | Purpose::Log | Purpose::Snapshot | Purpose::Work | Purpose::Stream => {
                Err(Refusal::ClusterNotFormed)
            }
        };
        match (&record.manifest, &hello.cluster) {
            (Some(ours), ClusterName::Formed(theirs)) => {
                if *theirs != ours.cluster {
                    return Err(Refusal::Cluster {
                        theirs: ours.cluster.clone(),
                        ours: theirs.clone(),
                    });
                }
                self.check_data_folder(ours, there, hello.incarnation, true)
            }
            // A member that missed the manifest may still fetch it, but not a member that lost its data.
            (Some(ours), ClusterName::Forming(_)) => {
                self.check_data_folder(ours, there, hello.incarnation, false)?;
                identity_only()
            }
            // The bootstrap node sends the manifest again.
            (None, ClusterName::Formed(_)) => identity_only(),
            (None, ClusterName::Forming(theirs)) => {
                let ours = self.members_text();
                if *theirs != hash(&ours) {
                    let theirs = their_members.to_owned();
                    return Err(Refusal::Members {
                        here,
                        ours,
                        there,
                        theirs,
                    });
                }
                identity_only()
            }
        }
    }

    /// Checks that a peer uses the data folder that the cluster knows it by.
    ///
    /// `formed` is true if the peer named this cluster, which only a folder of a member can do: a folder that
    /// lost its votes also lost the cluster id. Such a peer is accepted even if this node does not know it.
    /// It may have been admitted while this node was away, and it may be the leader that will send the entry
    /// with its own admission.
    fn check_data_folder(
        &self,
        manifest: &ClusterManifest,
        node: NodeId,
        given: Incarnation,
        formed: bool,
    ) -> Result<(), Refusal> {
        let cluster = manifest.cluster.clone();
        let listed = || manifest.members.get(&node.0).map(|member| member.incarnation);
        let (status, at) = self.member_table.status(node);
        let known = match status {
            MembershipStatus::Member(incarnation) => Some(incarnation),
            MembershipStatus::Unknown => listed(),
            MembershipStatus::Removed => None,
        };
        match known {
            None if formed && status == MembershipStatus::Unknown => Ok(()),
            None => Err(Refusal::NotAMember { node, cluster, at }),
            Some(known) if known == given => Ok(()),
            Some(known) => Err(Refusal::DataLost {
                node,
                cluster,
                known,
                given,
            }),
        }
    }
}

/// Formats members as one line, ordered by id: `1=host:port,2=host:port`.
pub(crate) fn members_text(members: &BTreeMap<NodeId, String>) -> String {
    let members: Vec<String> = members.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
    members.join(",")
}

fn hash(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

#[cfg(test)]
mod tests;
