//! State that the background tasks of a node share: identity, members, openraft, leadership and shutdown.
//!
//! Each subject keeps its other state to itself; see `cluster_clock`, `propose`, `read` and `monitor`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_types::NodeId;
use regent_types::consensus::Leadership;
use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Member;
use crate::health::heartbeats::Heartbeats;
use crate::log::LogProgress;
use crate::machine::{PublishedState, Raft};
use crate::membership::identity::NodeIdentity;
use crate::membership::member_table::MemberTable;
use crate::offload::Offload;
use crate::timing::Timing;
use crate::transport::peers::Peers;

/// Leadership of the cluster, as known to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeadershipView {
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// This node's leadership. Only set once this node has applied the first entry of its term, because its
    /// state then contains every write that earlier leaders acknowledged.
    pub own: Option<Leadership>,
}

/// Reason why a node has stopped serving requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Halt {
    /// The node is shutting down.
    Stopping,
    /// The state of the node differs from the majority's at this log index.
    Diverged(u64),
    /// The node cannot continue. The process must exit.
    Failed(String),
}

/// State shared by all tasks of a node.
pub(crate) struct NodeContext {
    pub(crate) node: NodeId,
    /// This node's own addresses.
    pub(crate) member: Member,
    /// Peer addresses of the members, as configured at this start.
    pub(crate) configured_members: BTreeMap<NodeId, String>,
    pub(crate) timing: Timing,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) member_table: MemberTable,
    pub(crate) peers: Arc<Peers>,
    /// openraft; set once the cluster is formed.
    pub(crate) raft: SetOnce<Raft>,
    pub(crate) log: LogProgress,
    pub(crate) offload: Offload,
    pub(crate) published: PublishedState,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) leadership: watch::Sender<LeadershipView>,
    pub(crate) halt: watch::Sender<Option<Halt>>,
    /// Time since which no quorum is reachable.
    pub(crate) quorum_lost_since: Mutex<Option<Instant>>,
    /// Time since which this node has no working leader, and no election runs.
    pub(crate) leader_lost_since: Mutex<Option<Instant>>,
    pub(crate) disturbances: crate::disturbances::Disturbances,
    /// Stops all tasks and closes all connections.
    pub(crate) stop: CancellationToken,
    /// Tasks that use the port, the log or openraft. Shutdown waits for them.
    pub(crate) tasks: TaskTracker,
}

impl NodeContext {
    /// Returns the reason why this node does not serve requests, or `None` if it does.
    pub(crate) fn halt_reason(&self) -> Option<String> {
        match &*self.halt.borrow() {
            None => None,
            Some(Halt::Stopping) => Some("it is stopping".to_owned()),
            Some(Halt::Diverged(index)) => Some(format!(
                "its state differs from the majority's at log index {index}"
            )),
            Some(Halt::Failed(why)) => Some(why.clone()),
        }
    }

    /// Stops serving requests permanently. Keeps the first reason, but a failure replaces other reasons.
    pub(crate) fn halt(&self, halt: Halt) {
        self.halt.send_if_modified(|current| {
            let replace = match current {
                None => true,
                Some(Halt::Failed(_)) => false,
                Some(Halt::Stopping | Halt::Diverged(_)) => matches!(halt, Halt::Failed(_)),
            };
            if replace {
                if let Halt::Failed(why) = &halt {
                    tracing::error!(node = %self.node, %why, "node failed; refusing all requests");
                    metrics::counter!("regent_raft_failures_total").increment(1);
                }
                *current = Some(halt);
            }
            replace
        });
    }

    /// Returns the voters: from the Raft membership, or the configured members until openraft has started.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let members = self.member_table.raft_members();
        let voters: Vec<NodeId> = members
            .iter()
            .filter(|(_, member)| member.voter)
            .map(|(id, _)| *id)
            .collect();
        if voters.is_empty() {
            self.configured_members.keys().copied().collect()
        } else {
            voters
        }
    }

    /// Returns all known members including this node, with their possible peer addresses ordered by
    /// preference.
    pub(crate) fn known_members(&self) -> BTreeMap<NodeId, Vec<String>> {
        let raft_members = self.member_table.raft_members();
        let mut ids: BTreeSet<NodeId> = raft_members.keys().copied().collect();
        ids.extend(self.member_table.members());
        if raft_members.is_empty() {
            // openraft has not started yet.
            ids.extend(self.configured_members.keys().copied());
            ids.extend(self.identity.manifest_members());
        }
        ids.insert(self.node);
        let addresses = |id: NodeId| {
            let mut addresses: Vec<String> = Vec::new();
            let replicated = self.member_table.address(id);
            let configured = self.configured_members.get(&id).cloned();
            let initial = self.identity.manifest_address(id);
            let raft = raft_members.get(&id).map(|member| member.peer.clone());
            for address in [replicated, configured, initial, raft].into_iter().flatten() {
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
            addresses
        };
        ids.into_iter().map(|id| (id, addresses(id))).collect()
    }

    /// Returns true if the voters for which `counts` is true are a majority.
    pub(crate) fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.voters();
        voters.iter().filter(|id| counts(**id)).count() > voters.len() / 2
    }
}
