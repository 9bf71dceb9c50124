//! Health of the node and of the cluster: exchanges status reports with the other members, compares the state
//! digests, and builds the cluster status.
//!
//! Reports are not written to the log, so the log of an idle cluster does not grow.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use regent_types::NodeId;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::digest;
use super::digest::DigestComparison;
use super::failure_detector::LeaderState;
use super::leadership_transfer::transfer;
use crate::context::{Halt, NodeContext};
use crate::membership::identity_store::IdentityStore;
use crate::status::{Alarm, ClusterStatus, Health, MemberStatus, Report, Role};
use crate::time::cluster_clock::ClusterClock;
use crate::time::system;
use crate::time::system::{millis, signed};
use crate::timing::REPORT_INTERVAL;
use crate::transport::channel::ConnectionState;
use crate::transport::wire::{Request, Response};

/// Time that a diverged leader has to transfer its leadership before it stops serving requests.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Monitors this node and the other members.
pub(crate) struct Monitor {
    context: Arc<NodeContext>,
    clock: Arc<ClusterClock>,
    identity_store: Arc<IdentityStore>,
    /// Latest report of each other member.
    reports: Mutex<BTreeMap<NodeId, Report>>,
    /// Current differences between the members' states.
    digest_alarms: Mutex<Vec<Alarm>>,
    /// Condition that a starting node waits for.
    waiting_for: Mutex<String>,
}

impl Monitor {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        clock: Arc<ClusterClock>,
        identity_store: Arc<IdentityStore>,
    ) -> Self {
        Self {
            context,
            clock,
            identity_store,
            reports: Mutex::default(),
            digest_alarms: Mutex::default(),
            waiting_for: Mutex::new("the other members".to_owned()),
        }
    }

    /// Sets the condition that a starting node waits for; part of its status.
    pub(crate) fn set_waiting_for(&self, condition: &str) {
        condition.clone_into(&mut self.waiting_for.lock());
    }

    /// Removes the reports of nodes that are no longer members.
    pub(crate) fn retain_members(&self, members: &BTreeMap<NodeId, Vec<String>>) {
        self.reports.lock().retain(|id, _| members.contains_key(id));
        self.clock.retain_members(|id| members.contains_key(&id));
    }

    /// Adds the addresses that the members have reported to those that are known.
    pub(crate) fn add_reported_addresses(&self, members: &mut BTreeMap<NodeId, Vec<String>>) {
        let reports = self.reports.lock();
        let own = reports.iter().map(|(id, report)| (id, &report.peer));
        let of_others = reports.values().flat_map(|report| &report.other_peers);
        for (id, peer) in own.chain(of_others.map(|(id, peer)| (id, peer))) {
            if let Some(addresses) = members.get_mut(id)
                && !addresses.contains(peer)
            {
                addresses.push(peer.clone());
            }
        }
    }

    /// Returns this node's report.
    pub(crate) fn report(&self) -> Report {
        let context = &self.context;
        let role = match context.raft.get() {
            None => Role::Unknown,
            Some(raft) => match raft.metrics().borrow_watched().state {
                ServerState::Leader => Role::Leader,
                ServerState::Candidate => Role::Candidate,
                ServerState::Follower => Role::Follower,
                ServerState::Learner => Role::Learner,
                ServerState::Shutdown => Role::Unknown,
            },
        };
        let log_now = self.clock.log_now();
        let wall_ms = system::wall_ms();
        let view = context.published.load();
        let other_peers = {
            let reports = self.reports.lock();
            reports
                .iter()
                .map(|(id, report)| (*id, report.peer.clone()))
                .collect()
        };
        Report {
            role,
            http: context.member.http.clone(),
            peer: context.member.peer.clone(),
            other_peers,
            revision: view.revision,
            log_now,
            wall_ms,
            clock_offset_ms: signed(wall_ms)
                - signed(log_now.saturating_add_signed(view.state.time_offset())),
            wrong_clocks: self.clock.wrong_clocks(),
            checkpoints: context.published.checkpoints(),
            syncs: context.log.sync_times(),
        }
    }

    /// Processes the report of another member.
    pub(crate) fn receive_report(self: &Arc<Self>, from: NodeId, report: Report) {
        if report.role == Role::Leader && self.context.leadership.borrow().leader == Some(from) {
            // The leader stamps the entries, so this node's log time must not be behind it.
            self.clock.follow(report.log_now);
        }
        if let Some(peer) = self.context.peers.get(from) {
            peer.speed.lock().syncs = report.syncs;
        }
        self.reports.lock().insert(from, report);
        self.compare_digests();
    }

    fn compare_digests(self: &Arc<Self>) {
        let mut checkpoints: BTreeMap<NodeId, digest::Checkpoints> = self
            .reports
            .lock()
            .iter()
            .map(|(id, report)| (*id, report.checkpoints.clone()))
            .collect();
        checkpoints.insert(self.context.node, self.context.published.checkpoints());
        let found = match digest::compare(&checkpoints, self.context.voters().len()) {
            DigestComparison::Agree => None,
            DigestComparison::Diverged(node, index) => Some(Alarm::Diverged { node, index }),
            DigestComparison::Split(index) => Some(Alarm::DigestSplit { index }),
        };
        let is_new = {
            let mut alarms = self.digest_alarms.lock();
            let known = found
                .as_ref()
                .is_none_or(|found| alarms.iter().any(|alarm| alarm.is_same_problem(found)));
            *alarms = found.iter().cloned().collect();
            !known
        };
        if !is_new {
            return;
        }
        let Some(found) = found else {
            return;
        };
        metrics::counter!("regent_raft_digest_alarms_total").increment(1);
        tracing::error!(node = %self.context.node, alarm = ?found, "members have different states");
        if let Alarm::Diverged { node, index } = found
            && node == self.context.node
        {
            tokio::spawn(stop_diverged_node(self.clone(), index));
        }
    }

    /// See [`crate::Node::status`].
    pub(crate) fn status(&self) -> ClusterStatus {
        let context = &self.context;
        let own_report = self.report();
        let mut leadership = *context.leadership.borrow();
        // openraft learns of a new leader only after it has synced its vote, and therefore never with a hung disk.
        if let (true, LeaderState::Following(leader)) = (context.is_disk_hung(), context.leader_state()) {
            leadership.leader = Some(leader);
        }
        let reports = self.reports.lock();
        let voters = context.voters();
        let members = context
            .known_members()
            .into_iter()
            .map(|(id, addresses)| {
                let report = if id == context.node {
                    Some(&own_report)
                } else {
                    reports.get(&id)
                };
                self.member_status(id, addresses, report, leadership.leader, &voters)
            })
            .collect();
        // Only the leader compares the clocks, so report its result on all nodes.
        let leader = leadership.leader.filter(|leader| *leader != context.node);
        let clocks = leader
            .and_then(|leader| reports.get(&leader))
            .unwrap_or(&own_report);
        let clock_offset_ms = clocks.clock_offset_ms;
        let mut alarms: Vec<Alarm> = clocks.wrong_clocks.iter().copied().map(Alarm::from).collect();
        drop(reports);
        alarms.extend(self.digest_alarms.lock().iter().cloned());
        alarms.extend(context.slowness_alarms());
        ClusterStatus {
            cluster_id: context.identity.cluster_id(),
            node: context.node,
            leader: leadership.leader,
            term: leadership.term,
            revision: context.published.load().revision,
            members,
            health: self.health(),
            clock_offset_ms,
            running_sync: own_report.syncs.running,
            alarms,
        }
    }

    fn member_status(
        &self,
        id: NodeId,
        addresses: Vec<String>,
        report: Option<&Report>,
        leader: Option<NodeId>,
        voters: &[NodeId],
    ) -> MemberStatus {
        let context = &self.context;
        let is_own = id == context.node;
        let peer = context.peers.get(id);
        let connection_error = peer.as_ref().and_then(|peer| peer.connection_error());
        // A member with a wrong address still connects to this node.
        let reachable = context.peers.is_reachable(id) && connection_error.is_none();
        let silence = if is_own {
            Some(Duration::ZERO)
        } else {
            peer.as_ref().and_then(|peer| peer.silence())
        };
        let handshake_error = peer.as_ref().and_then(|peer| peer.handshake_error());
        let voter = voters.contains(&id);
        let mut role = report.map_or(Role::Unknown, |report| report.role);
        // openraft reports a voter as a learner until it has contact with a leader.
        if role == Role::Learner && voter {
            role = Role::Follower;
        }
        // The last report of a former leader still says that it leads.
        if role == Role::Leader && leader != Some(id) {
            role = Role::Follower;
        }
        let raft_members = context.member_table.raft_members();
        let http = report
            .map(|report| report.http.clone())
            .or_else(|| raft_members.get(&id).map(|member| member.http.clone()));
        MemberStatus {
            id,
            role: if reachable { role } else { Role::Unknown },
            voter,
            http: http.unwrap_or_default(),
            peer: if is_own {
                context.member.peer.clone()
            } else {
                peer.map(|peer| peer.addrs.current())
                    .or_else(|| addresses.into_iter().next())
                    .unwrap_or_default()
            },
            revision: report.map_or_default(|report| report.revision),
            digest: report
                .and_then(|report| report.checkpoints.sets.back())
                .map(|last| format!("{}:{:016x}", last.index, last.digest)),
            reachable,
            handshake_error,
            connection_error,
            lag_ms: silence.map(millis),
        }
    }

    /// Returns the health of this node.
    fn health(&self) -> Health {
        match &*self.context.halt.borrow() {
            Some(Halt::Stopping) => return Health::Stopping,
            Some(Halt::Diverged(_)) => return Health::Diverged,
            Some(Halt::Failed(why)) => return Health::Failed(why.clone()),
            None => {}
        }
        if self.context.raft.get().is_none() {
            return Health::Starting(self.waiting_for.lock().clone());
        }
        if self.context.is_disk_hung() {
            return Health::HungDisk;
        }
        if self.context.is_quorum_lost() {
            return Health::NoQuorum;
        }
        if self.context.is_leader_lost() {
            return Health::NoLeader;
        }
        if self.context.leadership.borrow().leader.is_none() {
            return Health::Starting("a leader".to_owned());
        }
        Health::Serving
    }
}

/// Exchanges reports with one member until it is removed. Stops this node if the member permanently rejects
/// it.
pub(crate) async fn exchange_reports(monitor: Arc<Monitor>, id: NodeId) {
    let Some(peer) = monitor.context.peers.get(id) else {
        return;
    };
    let mut connection = peer.control.state();
    let mut tick = interval(REPORT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let refused = match &*connection.borrow_and_update() {
            ConnectionState::Refused(refusal) => Some(refusal.to_string()),
            ConnectionState::Up | ConnectionState::Down { .. } => None,
        };
        if let Some(why) = refused {
            monitor.context.halt(Halt::Failed(why));
            return;
        }
        tokio::select! {
            _ = tick.tick() => {}
            // Check for a refusal as soon as the connection changes.
            changed = connection.changed() => if changed.is_err() { return } else { continue },
            () = peer.removed.cancelled() => return,
        }
        if peer.control.is_up() {
            let request = Request::Status(monitor.report());
            let sent_at = Instant::now();
            // Long, so that a round trip far above the limit is still measured.
            let deadline = sent_at + monitor.context.timing.vote_timeout();
            if let Ok(Response::Status(report)) = peer.control.call(request, deadline).await {
                let round_trip = sent_at.elapsed();
                peer.speed.lock().record_round_trip(round_trip);
                monitor.clock.record_wall_clock(id, report.wall_ms, round_trip);
                monitor.receive_report(id, report);
            }
        }
    }
}

/// Stops serving requests, because the state of this node is wrong. First transfers the leadership.
async fn stop_diverged_node(monitor: Arc<Monitor>, index: u64) {
    let context = &monitor.context;
    monitor.identity_store.mark_diverged(index).await;
    let _ = transfer(context, None, Instant::now() + TRANSFER_TIMEOUT).await;
    context.halt(Halt::Diverged(index));
}
