//! Changes of the Raft membership, and the connections to the current members.
//!
//! The server's reconciler decides which changes are necessary: it compares the member table in the
//! replicated state with the Raft membership. Only the leader can change the membership, one change at a
//! time. All changes are idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use regent_types::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use super::joining::MemberInfo;
use crate::config::Member;
use crate::context::NodeContext;
use crate::error::ChangeError;
use crate::health::monitor::{Monitor, exchange_reports};
use crate::node::Node;
use crate::state::Rules;
use crate::timing::REPORT_INTERVAL;

/// The Raft membership as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMembership {
    /// Members that vote.
    pub voters: BTreeSet<NodeId>,
    /// Members that receive the log, but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// True during a joint consensus, which a further change must complete.
    pub changing: bool,
    /// Replication lag of each member in log entries. Members with unknown progress are missing.
    pub behind: BTreeMap<NodeId, u64>,
}

impl<S: Rules> Node<S> {
    /// Returns the Raft membership, or `None` if this node does not lead.
    pub fn raft_membership(&self) -> Option<RaftMembership> {
        let raft = self.parts.context.raft.get()?;
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() {
            return None;
        }
        let replication = metrics.replication.as_ref()?;
        let last = metrics.last_log_index.unwrap_or(0);
        let behind = replication.iter().filter_map(|(id, matched)| {
            let matched = matched.as_ref()?.index;
            Some((NodeId(*id), last.saturating_sub(matched)))
        });
        let membership = metrics.membership_config.membership();
        Some(RaftMembership {
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            changing: membership.get_joint_config().len() > 1,
            behind: behind.collect(),
        })
    }

    /// Returns a member from this node's cluster manifest.
    pub fn initial_member(&self, id: NodeId) -> Option<MemberInfo> {
        let manifest = self.parts.context.identity.manifest()?;
        let listed = manifest.members.get(&id.0)?;
        Some(MemberInfo {
            id,
            incarnation: listed.incarnation.0,
            peer: listed.member.peer.clone(),
            http: listed.member.http.clone(),
        })
    }

    /// Adds a member that receives the log, but does not vote.
    pub async fn add_learner(
        &self,
        id: NodeId,
        peer: &str,
        http: &str,
        deadline: Instant,
    ) -> Result<(), ChangeError> {
        let member = Member {
            peer: peer.to_owned(),
            http: http.to_owned(),
        };
        self.change(ChangeMembers::AddNodes([(id.0, member)].into()), deadline)
            .await
    }

    /// Makes learners voters.
    pub async fn promote(&self, learners: BTreeSet<NodeId>, deadline: Instant) -> Result<(), ChangeError> {
        let ids = learners.iter().map(|id| id.0).collect();
        self.change(ChangeMembers::AddVoterIds(ids), deadline).await
    }

    /// Removes a voter or a learner.
    pub async fn remove_member(&self, id: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        let consensus = self.raft_membership().ok_or(ChangeError::NotLeader)?;
        let ids: BTreeSet<u64> = [id.0].into();
        let change = if consensus.voters.contains(&id) {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.change(change, deadline).await
    }

    /// Completes a membership change that an earlier leader started. Keeps the new set of voters.
    pub async fn finish_change(&self, deadline: Instant) -> Result<(), ChangeError> {
        let raft = self.parts.context.raft.get().ok_or(ChangeError::NotLeader)?;
        let new_voters = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            membership.get_joint_config().last().cloned().unwrap_or_default()
        };
        self.change(ChangeMembers::ReplaceAllVoters(new_voters), deadline)
            .await
    }

    async fn change(&self, change: ChangeMembers<u64, Member>, deadline: Instant) -> Result<(), ChangeError> {
        let context = &self.parts.context;
        let raft = context.raft.get().ok_or(ChangeError::NotLeader)?;
        tracing::info!(node = %context.node, %change, "changing the Raft membership");
        let changed = timeout_at(deadline, raft.change_membership(change, false)).await;
        match changed.map_err(|_| ChangeError::Unknown)? {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(ChangeError::NotLeader),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Err(ChangeError::Unknown),
            Err(RaftError::APIError(
                ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            )) => Err(ChangeError::Concurrent),
            Err(error) => Err(ChangeError::Refused(error.to_string())),
        }
    }
}

/// Keeps a connection to every current member, and exchanges status reports with each.
pub(crate) async fn follow_members(context: Arc<NodeContext>, monitor: Arc<Monitor>) {
    let mut tick = interval(REPORT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reporting = BTreeSet::new();
    loop {
        let mut members = context.known_members();
        monitor.add_reported_addresses(&mut members);
        context.peers.set(&members);
        reporting.retain(|id| members.contains_key(id));
        for id in members.keys().copied().filter(|id| *id != context.node) {
            if reporting.insert(id) {
                context.tasks.spawn(exchange_reports(monitor.clone(), id));
            }
        }
        monitor.retain_members(&members);
        tokio::select! {
            _ = tick.tick() => {}
            () = context.member_table.raft_members_changed() => {}
            () = context.stop.cancelled() => return,
        }
    }
}
