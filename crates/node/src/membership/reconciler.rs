//! Makes the Raft membership match the member table in the replicated state.
//!
//! The leader compares both periodically and takes one step at a time. A node that was admitted becomes a learner, and a
//! voter once it has caught up and stayed healthy. A node that was removed leaves the Raft membership. The reconciler also
//! adds to the state what it lacks: the founding members, new addresses of members, and a feature level that all support.
//!
//! An unreachable voter stays until an operator replaces or removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use regent_raft::{ChangeError, RaftMembership};
use regent_state::operation::AdmitMember;
use regent_state::record::Member;
use regent_state::{Operation, State};
use regent_types::NodeId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::node_info_cache::NodeInfoCache;
use crate::cluster::ClusterHandle;
use crate::options::Options;

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Steps per pass. A new cluster records all its members in one pass.
const MAX_STEPS: usize = 16;
/// Timeout of one step. It is retried after that.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Log entries that a node may lag and still become a voter. A node applies that many in well under a second.
const MAX_VOTER_LAG: u64 = 1_000;
/// Time for which a learner must be reachable and caught up before it becomes a voter.
const PROBATION: Duration = Duration::from_secs(5);

/// One change towards the wanted membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Finish a membership change that an earlier leader started.
    FinishChange,
    /// Add a founding member to the member table.
    RecordMember(NodeId),
    /// Start replicating the log to a new member.
    AddLearner(NodeId),
    /// Remove a node that is no longer a member.
    RemoveMember(NodeId),
    /// Transfer the leadership, because this node is to be removed.
    TransferLeadership,
    /// Make these learners voters.
    Promote(BTreeSet<NodeId>),
    /// Raise the feature level of the cluster.
    RaiseFeatureLevel(u32),
}

/// Health of the other members, as observed by this leader.
#[derive(Debug, Default)]
struct MemberHealth {
    /// Since when each learner is reachable and caught up.
    healthy_since: BTreeMap<NodeId, Instant>,
    unreachable_voters: BTreeSet<NodeId>,
    /// The last step that failed, with its error. The same failure is logged only once.
    last_failure: Option<(Step, String)>,
}

impl MemberHealth {
    fn update(&mut self, consensus: &RaftMembership, reachable: &BTreeSet<NodeId>, now: Instant) {
        let is_healthy = |id: &NodeId| {
            reachable.contains(id) && consensus.behind.get(id).is_some_and(|lag| *lag <= MAX_VOTER_LAG)
        };
        self.healthy_since
            .retain(|id, _| consensus.learners.contains(id) && is_healthy(id));
        for id in consensus.learners.iter().filter(|id| is_healthy(id)) {
            self.healthy_since.entry(*id).or_insert(now);
        }
        self.unreachable_voters = consensus.voters.difference(reachable).copied().collect();
    }

    fn healthy_for(&self, id: NodeId, now: Instant) -> Duration {
        self.healthy_since
            .get(&id)
            .map_or(Duration::ZERO, |since| now.duration_since(*since))
    }
}

/// Reconciles the membership of the cluster until its task is stopped.
pub struct MembershipReconciler {
    cluster: ClusterHandle,
    node_info: NodeInfoCache,
    options: Arc<Options>,
}

impl MembershipReconciler {
    pub fn new(cluster: ClusterHandle, node_info: NodeInfoCache, options: Arc<Options>) -> Self {
        Self {
            cluster,
            node_info,
            options,
        }
    }

    /// Runs until `stop` is cancelled. Changes the membership only while this node leads.
    pub async fn run(self, stop: CancellationToken) {
        let node = self.cluster.node();
        let mut health = MemberHealth::default();
        loop {
            match node.raft_membership() {
                Some(consensus) if node.leadership().borrow().own.is_some() => {
                    self.reconcile(&consensus, &mut health).await;
                }
                _ => health = MemberHealth::default(),
            }
            self.update_own_address().await;
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RECONCILE_INTERVAL) => {}
            }
        }
    }

    async fn reconcile(&self, consensus: &RaftMembership, health: &mut MemberHealth) {
        let node = self.cluster.node();
        let status = node.status();
        let reachable = status.members.iter().filter(|member| member.reachable);
        let reachable: BTreeSet<NodeId> = reachable.map(|member| member.id).collect();
        let now = Instant::now();
        health.update(consensus, &reachable, now);
        let supported_level = |id| {
            // An unreachable node may have been downgraded since its last report.
            let info = reachable.contains(&id).then(|| self.node_info.of(id)).flatten();
            info.map(|info| info.supported_level)
        };
        for _ in 0..MAX_STEPS {
            let view = node.view();
            let Some(step) = next_step(&view.state, consensus, health, (node.id(), now), supported_level)
            else {
                health.last_failure = None;
                return;
            };
            let last_failure = health.last_failure.take();
            if last_failure.as_ref().is_none_or(|(failed, _)| *failed != step) {
                tracing::info!(?step, "changing the cluster membership");
            }
            if let Err(error) = self.execute(&view.state, step.clone()).await {
                let failure = Some((step, error));
                if failure != last_failure
                    && let Some((step, error)) = &failure
                {
                    tracing::warn!(?step, %error, "failed to change the cluster membership; retrying");
                }
                health.last_failure = failure;
                return;
            }
            // Every other step changes the Raft membership, so that `consensus` is outdated.
            if !matches!(step, Step::RecordMember(_) | Step::RaiseFeatureLevel(_)) {
                return;
            }
        }
    }

    async fn execute(&self, state: &State, step: Step) -> Result<(), String> {
        let node = self.cluster.node();
        let deadline = Instant::now() + STEP_TIMEOUT;
        let changed = |result: Result<(), ChangeError>| result.map_err(|error| error.to_string());
        match step {
            Step::FinishChange => changed(node.finish_change(deadline).await),
            Step::RecordMember(id) => {
                let known = node.initial_member(id);
                let known = known.ok_or_else(|| format!("the data directory of node {id} is not known"))?;
                let admitted = AdmitMember {
                    id,
                    incarnation: known.incarnation,
                    peer: known.peer,
                    http: known.http,
                };
                self.write(Operation::AdmitMember(admitted)).await
            }
            Step::AddLearner(id) => match state.member(&id) {
                Some(member) => {
                    let Member { peer, http, .. } = &**member;
                    changed(node.add_learner(id, peer, http, deadline).await)
                }
                None => Ok(()),
            },
            Step::RemoveMember(id) => changed(node.remove_member(id, deadline).await),
            Step::TransferLeadership => node
                .transfer(None, deadline)
                .await
                .map_err(|error| error.to_string()),
            Step::Promote(ids) => changed(node.promote(ids, deadline).await),
            Step::RaiseFeatureLevel(level) => {
                let consensus = node.raft_membership().ok_or("this node no longer leads")?;
                let members = consensus.voters.into_iter().chain(consensus.learners);
                if !self.cluster.without_level(members, level).await.is_empty() {
                    return Err("a member does not support the feature level, or does not answer".to_owned());
                }
                self.write(Operation::RaiseFeatureLevel { level }).await?;
                tracing::info!(
                    level,
                    "raised the feature level; older versions can no longer start"
                );
                Ok(())
            }
        }
    }

    /// Updates the member table if this node was restarted with other addresses.
    async fn update_own_address(&self) {
        let view = self.cluster.node().view();
        let peer = &self.options.advertise_peer;
        let http = &self.options.advertise_http;
        let Some(member) = view.state.member(&self.cluster.id()) else {
            return;
        };
        if !member.is_live() || (&member.peer, &member.http) == (peer, http) {
            return;
        }
        let moved = Operation::MemberMoved {
            id: member.id,
            peer: peer.clone(),
            http: http.clone(),
        };
        if let Err(error) = self.write(moved).await {
            tracing::debug!(%error, "failed to update the addresses of this node; retrying");
        }
    }

    async fn write(&self, operation: Operation) -> Result<(), String> {
        let proposed = self.cluster.propose_own(operation).await;
        let applied = proposed.map_err(|error| error.to_string())?.applied;
        applied.map(drop).map_err(|rejection| rejection.to_string())
    }
}

/// Returns the next step, if any. The order keeps the cluster safe: first finish a started change, then complete the state,
/// then start one change of the Raft membership.
fn next_step(
    state: &State,
    consensus: &RaftMembership,
    health: &MemberHealth,
    (own_id, now): (NodeId, Instant),
    supported_level: impl Fn(NodeId) -> Option<u32>,
) -> Option<Step> {
    state.cluster_id()?;
    if consensus.changing {
        return Some(Step::FinishChange);
    }
    let nodes: BTreeSet<NodeId> = consensus.voters.union(&consensus.learners).copied().collect();
    // `None` is the smallest value, so one unknown level prevents a raise.
    let common_level = nodes.iter().map(|id| supported_level(*id)).min().flatten();
    if let Some(level) = common_level.filter(|level| *level > state.feature_level()) {
        return Some(Step::RaiseFeatureLevel(level));
    }
    if let Some(id) = nodes.iter().find(|id| state.member(id).is_none()) {
        return Some(Step::RecordMember(*id));
    }
    let is_live = |id: &NodeId| state.member(id).is_some_and(|member| member.is_live());
    if let Some(removed) = nodes.iter().find(|id| !is_live(id)) {
        // Without a majority of the remaining voters, the change would start but never finish.
        let remaining: Vec<&NodeId> = consensus.voters.iter().filter(|id| *id != removed).collect();
        let reachable = remaining
            .iter()
            .filter(|id| !health.unreachable_voters.contains(id));
        if consensus.voters.contains(removed) && 2 * reachable.count() <= remaining.len() {
            return None;
        }
        return Some(if *removed == own_id {
            Step::TransferLeadership
        } else {
            Step::RemoveMember(*removed)
        });
    }
    let live = state.members().values().filter(|member| member.is_live());
    if let Some(new) = live.map(|member| member.id).find(|id| !nodes.contains(id)) {
        return Some(Step::AddLearner(new));
    }
    let ready: BTreeSet<NodeId> = consensus
        .learners
        .iter()
        .copied()
        .filter(|id| health.healthy_for(*id, now) >= PROBATION)
        .collect();
    (!ready.is_empty()).then_some(Step::Promote(ready))
}

#[cfg(test)]
mod tests {
    use regent_state::operation::InitCluster;
    use regent_state::{Caller, FIRST_LEVEL, Leadership, Meta, Request};
    use regent_types::{ClusterId, UserName};

    use super::*;

    const OWN_ID: NodeId = NodeId(1);

    struct Cluster {
        state: State,
        consensus: RaftMembership,
        health: MemberHealth,
        now: Instant,
    }

    impl Cluster {
        /// Creates a cluster with the voters 1, 2 and 3, which are all in the member table.
        fn new() -> Self {
            let mut cluster = Self {
                state: State::new(),
                consensus: RaftMembership {
                    voters: (1..=3).map(NodeId).collect(),
                    learners: BTreeSet::new(),
                    changing: false,
                    behind: (1..=3).map(|id| (NodeId(id), 0)).collect(),
                },
                health: MemberHealth::default(),
                now: Instant::now(),
            };
            cluster.apply(Operation::InitCluster(InitCluster {
                cluster_id: ClusterId::new("c").unwrap(),
                admin: UserName::new("admin").unwrap(),
                password_hash: None,
                token: None,
            }));
            for id in 1..=3 {
                cluster.admit(id);
            }
            cluster
        }

        fn apply(&mut self, operation: Operation) {
            let meta = Meta {
                leadership: Leadership::default(),
                at: 1,
            };
            let request = Request {
                caller: Caller::Node(OWN_ID),
                idempotency: None,
                operation,
            };
            self.state.apply(&meta, &request).unwrap();
        }

        fn admit(&mut self, id: u64) {
            self.apply(Operation::AdmitMember(AdmitMember {
                id: NodeId(id),
                incarnation: [7; 16],
                peer: "p:1".to_owned(),
                http: "http://h:1".to_owned(),
            }));
        }

        fn remove(&mut self, id: u64) {
            self.apply(Operation::RemoveMember {
                id: NodeId(id),
                reason: String::new(),
            });
        }

        /// Returns the next step after `time` in which only the given nodes were reachable.
        fn step_after(&mut self, time: Duration, reachable: &[u64]) -> Option<Step> {
            let reachable: BTreeSet<NodeId> = reachable.iter().map(|id| NodeId(*id)).collect();
            self.health.update(&self.consensus, &reachable, self.now);
            self.now += time;
            self.health.update(&self.consensus, &reachable, self.now);
            self.next_step(|_| Some(FIRST_LEVEL))
        }

        fn next_step(&self, supported_level: impl Fn(NodeId) -> Option<u32>) -> Option<Step> {
            next_step(
                &self.state,
                &self.consensus,
                &self.health,
                (OWN_ID, self.now),
                supported_level,
            )
        }
    }

    #[test]
    fn healthy_cluster_needs_no_step() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step_after(Duration::from_mins(1), &[1, 2, 3]), None);
    }

    #[test]
    fn new_member_becomes_voter_after_probation() {
        let mut cluster = Cluster::new();
        cluster.admit(4);
        assert_eq!(
            cluster.step_after(Duration::ZERO, &[1, 2, 3]),
            Some(Step::AddLearner(NodeId(4)))
        );
        cluster.consensus.learners.insert(NodeId(4));
        let long = PROBATION + Duration::from_secs(1);
        assert_eq!(cluster.step_after(long, &[1, 2, 3]), None, "its lag is unknown");
        cluster.consensus.behind.insert(NodeId(4), MAX_VOTER_LAG + 1);
        assert_eq!(cluster.step_after(long, &[1, 2, 3, 4]), None, "it lags");
        cluster.consensus.behind.insert(NodeId(4), MAX_VOTER_LAG);
        assert_eq!(
            cluster.step_after(PROBATION / 2, &[1, 2, 3, 4]),
            None,
            "probation is not over"
        );
        assert_eq!(
            cluster.step_after(PROBATION, &[1, 2, 3]),
            None,
            "it was unreachable"
        );
        let promote = Step::Promote([NodeId(4)].into());
        assert_eq!(cluster.step_after(PROBATION, &[1, 2, 3, 4]), Some(promote));
    }

    #[test]
    fn removed_leader_transfers_the_leadership_first() {
        let mut cluster = Cluster::new();
        cluster.remove(3);
        assert_eq!(
            cluster.step_after(Duration::ZERO, &[1, 2, 3]),
            Some(Step::RemoveMember(NodeId(3)))
        );
        cluster.consensus.changing = true;
        assert_eq!(
            cluster.step_after(Duration::ZERO, &[1, 2, 3]),
            Some(Step::FinishChange),
            "one change at a time"
        );
        cluster.consensus.changing = false;
        cluster.consensus.voters.remove(&NodeId(3));
        cluster.remove(1);
        assert_eq!(
            cluster.step_after(Duration::ZERO, &[1]),
            None,
            "the remaining voter is unreachable"
        );
        assert_eq!(
            cluster.step_after(Duration::ZERO, &[1, 2]),
            Some(Step::TransferLeadership)
        );
    }

    #[test]
    fn feature_level_follows_the_oldest_version() {
        let cluster = Cluster::new();
        let with_second = |level| move |id| if id == NodeId(2) { level } else { Some(3) };
        assert_eq!(cluster.next_step(with_second(None)), None);
        assert_eq!(cluster.next_step(with_second(Some(1))), None);
        assert_eq!(
            cluster.next_step(with_second(Some(2))),
            Some(Step::RaiseFeatureLevel(2))
        );
    }

    #[test]
    fn unreachable_voter_stays() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.step_after(Duration::from_hours(24), &[1, 2]), None);
    }
}
