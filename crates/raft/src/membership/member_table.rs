//! The members of the cluster, as known to this node.
//!
//! Combines the member table in the replicated state with the current Raft membership. A removed member is
//! accepted until it has also left the Raft membership, because it may be the leader that commits its own
//! removal.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use regent_types::{NodeId, Revision};
use tokio::sync::Notify;

use super::manifest::Incarnation;
use crate::machine::PublishedState;

/// Status of a node in the replicated member table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MembershipStatus {
    /// Not in the table: an initial member before the table exists, or a member whose admission is not
    /// applied here yet.
    Unknown,
    /// A member with this data folder.
    Member(Incarnation),
    /// A former member.
    Removed,
}

/// A node in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RaftMember {
    pub(crate) peer: String,
    pub(crate) http: String,
    pub(crate) voter: bool,
}

/// The members known to this node. Clones share the data.
#[derive(Clone)]
pub(crate) struct MemberTable {
    published: PublishedState,
    raft_members: Arc<ArcSwap<BTreeMap<NodeId, RaftMember>>>,
    raft_members_changed: Arc<Notify>,
}

impl MemberTable {
    /// Creates a table without members at revision `applied`.
    #[cfg(test)]
    pub(crate) fn empty(applied: u64) -> Self {
        Self::new(PublishedState::new(crate::machine::View {
            state: Arc::new(crate::names::Names::default()),
            revision: Revision(applied),
            applied_index: applied,
            last: None,
            membership: Arc::default(),
        }))
    }

    pub(crate) fn new(published: PublishedState) -> Self {
        Self {
            published,
            raft_members: Arc::default(),
            raft_members_changed: Arc::default(),
        }
    }

    /// Returns the current Raft membership; empty until openraft has reported it.
    pub(crate) fn raft_members(&self) -> Arc<BTreeMap<NodeId, RaftMember>> {
        self.raft_members.load_full()
    }

    /// Updates the Raft membership.
    pub(crate) fn set_raft_members(&self, members: BTreeMap<NodeId, RaftMember>) {
        if **self.raft_members.load() != members {
            self.raft_members.store(Arc::new(members));
            self.raft_members_changed.notify_one();
        }
    }

    /// Waits until the Raft membership has changed. Supports only one waiting task.
    pub(crate) async fn raft_members_changed(&self) {
        self.raft_members_changed.notified().await;
    }

    /// Returns the status of a node, and the revision of the state that it is based on.
    pub(crate) fn status(&self, node: NodeId) -> (MembershipStatus, Revision) {
        let view = self.published.load();
        let status = match view.state.members().iter().find(|member| member.id == node) {
            None => MembershipStatus::Unknown,
            Some(member) if member.is_live || self.may_be_raft_member(node) => {
                MembershipStatus::Member(Incarnation(member.incarnation))
            }
            Some(_) => MembershipStatus::Removed,
        };
        (status, view.revision)
    }

    /// Returns true if a node is in the Raft membership, or if that is not known yet because this node is
    /// starting.
    fn may_be_raft_member(&self, node: NodeId) -> bool {
        let members = self.raft_members.load();
        members.is_empty() || members.contains_key(&node)
    }

    /// Returns the peer address of a node in the replicated member table.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        let view = self.published.load();
        let member = view
            .state
            .members()
            .into_iter()
            .find(|member| member.id == node)?;
        Some(member.peer.to_owned())
    }

    /// Returns the members in the replicated member table, without removed ones.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        let view = self.published.load();
        let live = view.state.members().into_iter().filter(|member| member.is_live);
        live.map(|member| member.id).collect()
    }
}
