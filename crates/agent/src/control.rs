//! The agent's side of the protocol with the control plane, as a pure state machine.
//!
//! Receives events (frames, command outcomes, lost connections) together with the current time, and returns
//! [`Effect`]s to carry out in order. Sockets, disks and timers are handled by its caller. Invariants:
//!
//! - A run of a command never starts again while it is running or its outcome is remembered. A redelivery is
//!   acknowledged or answered with the recorded outcome.
//! - Commands for the same session execute one at a time, commands for different sessions in parallel.
//! - A command that uses or deletes a home waits while another session or command uses that home.
//! - No command starts without a connection or under a fencing token older than the highest seen.
//! - A replica starts commands and sends reports only while it leads (`leadership`), and accepts only
//!   commands with its own fencing token.
//! - Nodes of another cluster, and nodes with an older revision base of the same cluster, are rejected,
//!   because they must not decide which sessions run here.
//!
//! This file handles the connection and the lease. `commands` takes a command from its delivery to its report, and `sessions`
//! handles what the agent observes about sessions. The other modules hold parts of the state, or build frames.

mod commands;
pub(crate) mod effect;
pub(crate) mod exited;
pub(crate) mod inventory;
pub(crate) mod leadership;
pub(crate) mod liveness;
pub(crate) mod membership;
pub(crate) mod report;
pub(crate) mod runs;
mod sessions;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroUsize;

use regent_types::agent::RegisterAgent;
use regent_types::frame::{
    AgentFrame, DiskReport, Empty, Heartbeat, HeldLease, Hello, HomeSize, Homes, Members, PROTOCOL,
    ServerFrame, Welcome,
};
use regent_types::save::ConnectionKey;
use regent_types::{ClusterId, FencingToken, SessionName, stream};

pub use self::effect::{Effect, Fatal};
pub use self::exited::EXITED_SESSION_RETENTION;
use self::inventory::SessionInventory;
pub use self::leadership::Candidacy;
use self::leadership::{Leadership, LeadershipEffect};
use self::liveness::{Due, Liveness};
use self::membership::ClusterCheck;
pub use self::membership::ClusterIdentity;
use self::runs::RunTable;
pub use self::runs::{MAX_PARALLEL, MAX_QUEUED, MAX_REMEMBERED, key_of};
pub use crate::clock::Millis;
use crate::disk::Space;
use crate::execute::journal::{Outcome, RunKey};
use regent_runtime::{HomeReport, Observed};

/// State with which a controller starts.
#[derive(Debug, Clone, Default)]
pub struct InitialState {
    /// Replica name and lease. `None` for an agent without replicas, which leads whenever it is connected.
    pub replica: Option<Candidacy>,
    /// Identifies the backend that runs the sessions.
    pub runtime_id: String,
    /// Boot id of this machine, or an empty text if the runtime cannot run exclusive sessions.
    pub boot_id: String,
    /// See [`Hello::boots`].
    pub boots: Vec<String>,
    /// Properties of this process, for `hello`.
    pub registration: Option<Box<RegisterAgent>>,
    /// Cluster that the data folder belongs to, if it is known.
    pub membership: Option<ClusterIdentity>,
    /// Highest fencing token seen.
    pub highest: FencingToken,
    /// Recorded outcomes, oldest first.
    pub outcomes: Vec<(RunKey, Outcome)>,
    /// Maximum number of commands executed in parallel [default: [`MAX_PARALLEL`]].
    pub parallel: Option<NonZeroUsize>,
}

/// Extent of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    /// Sessions keep running.
    Agent,
    Machine,
}

/// State machine of the protocol with the control plane.
#[derive(Debug)]
pub struct Controller {
    leadership: Option<Leadership>,
    runtime_id: String,
    boot_id: String,
    boots: Vec<String>,
    registration: Option<Box<RegisterAgent>>,
    membership: Option<ClusterIdentity>,
    highest: FencingToken,
    /// Token of the last `welcome`. Newer than `highest` until the first command arrives.
    granted: Option<FencingToken>,
    connection: Liveness,
    /// Key of the last `welcome`.
    key: Option<ConnectionKey>,
    /// Set before the agent exits. No command starts after that.
    shutdown: Option<Shutdown>,
    runs: RunTable,
    inventory: SessionInventory,
    /// Reason why this machine cannot start sessions.
    problem: Option<String>,
    disk: Option<DiskReport>,
    /// Sent only once, because the answer outdates it.
    bytes_wanted: Option<u64>,
    folder_ids: Option<BTreeMap<String, String>>,
    /// Description of a lack of disk space.
    shortage: Option<String>,
    /// Required software that this machine lacks. `None` before the first check.
    missing: Option<BTreeSet<String>>,
    /// When the last progress report about a session was sent.
    progress_sent_at: BTreeMap<SessionName, Millis>,
    effects: VecDeque<Effect>,
}

impl Controller {
    /// Creates a controller without a connection.
    pub fn new(known: InitialState) -> Self {
        let mut controller = Self {
            leadership: known.replica.map(Leadership::new),
            runtime_id: known.runtime_id,
            boot_id: known.boot_id,
            boots: known.boots,
            registration: known.registration,
            membership: known.membership,
            highest: known.highest,
            granted: None,
            connection: Liveness::Disconnected,
            key: None,
            shutdown: None,
            runs: RunTable::new(known.parallel.map_or(MAX_PARALLEL, NonZeroUsize::get)),
            inventory: SessionInventory::default(),
            problem: None,
            disk: None,
            bytes_wanted: None,
            folder_ids: None,
            shortage: None,
            missing: None,
            progress_sent_at: BTreeMap::new(),
            effects: VecDeque::new(),
        };
        for (key, outcome) in known.outcomes {
            controller.remember(key, outcome);
        }
        controller
    }

    /// Returns the next effect to carry out.
    pub fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Returns whether the node has answered `hello` on the current connection.
    pub fn is_up(&self) -> bool {
        self.connection.is_welcomed()
    }

    /// Sends `hello` on a new connection. `found` lists all sessions of the runtime, read after the last
    /// connection was lost.
    pub fn connected(&mut self, now: Millis, found: &[Observed]) {
        self.connection = Liveness::AwaitingWelcome { since: now };
        self.send_hello(now, found);
    }

    /// Handles a lost connection. Sessions and running commands continue. Queued commands are dropped,
    /// because the control plane delivers them again.
    pub fn disconnected(&mut self) {
        self.connection = Liveness::Disconnected;
        self.runs.drop_queued();
        self.runs.clear_unreported();
        self.inventory.exited.connection_lost();
        if let Some(leadership) = &mut self.leadership {
            leadership.disconnected();
        }
    }

    /// Records traffic from the node, including pongs.
    pub fn record_traffic(&mut self, now: Millis) {
        self.connection.record_traffic(now);
    }

    /// Handles a frame from the node.
    pub fn frame(&mut self, now: Millis, frame: ServerFrame) {
        self.record_traffic(now);
        match frame {
            ServerFrame::Welcome(welcome) => self.handle_welcome(now, welcome),
            ServerFrame::Command(command) => self.handle_command(now, command),
            ServerFrame::Superseded(reason) => self.effects.push_back(Effect::Exit(Fatal::Superseded {
                reason: reason.reason,
            })),
            // Nodes request streams only from the leader. A deposed leader answers too, because a stream changes no state.
            ServerFrame::StreamOpen(request) => self.effects.push_back(Effect::OpenStream(Box::new(request))),
            // The caller chooses the node, and looks for software. Only custom actions are asked to stop, and this agent refuses them.
            ServerFrame::Members(_) | ServerFrame::Software(_) | ServerFrame::CommandStop(_) => {}
            ServerFrame::Error(error) => tracing::warn!(error.detail, "the node has refused a frame"),
            ServerFrame::Ping(_) => self.send(AgentFrame::Pong(Empty {})),
            ServerFrame::Shutdown(reason) => {
                self.reconnect(format!("node is shutting down: {}", reason.reason));
            }
            ServerFrame::LeaseGranted(_)
            | ServerFrame::LeaseLost(_)
            | ServerFrame::LeaseRefused(_)
            | ServerFrame::LeaseObserved(_)
            | ServerFrame::LeaseRenewed(_) => self.handle_lease_frame(now, &frame),
        }
    }

    /// Completes the takeover under this token. `found` lists all sessions of the runtime, read after the
    /// fence was raised. `outcomes` are the recorded outcomes of the previous leader.
    pub fn taken_over(
        &mut self,
        now: Millis,
        token: FencingToken,
        found: &[Observed],
        outcomes: Vec<(RunKey, Outcome)>,
    ) {
        let wanted = self
            .leadership
            .as_mut()
            .is_some_and(|leadership| leadership.taken_over(token));
        if !wanted {
            tracing::debug!(%token, "ignored outdated takeover");
            return;
        }
        self.highest = self.highest.max(token);
        for (key, outcome) in outcomes {
            // Commands that are still running here report their own outcomes.
            if !self.runs.is_running(&key) {
                self.remember(key, outcome);
            }
        }
        self.connection.second_hello_sent(now);
        self.send_hello(now, found);
        self.apply_leadership(now);
    }

    /// Handles a failed takeover under this token.
    pub fn takeover_failed(&mut self, now: Millis, token: FencingToken, reason: &str) {
        if let Some(leadership) = &mut self.leadership {
            leadership.takeover_failed(now, token, reason);
        }
        self.apply_leadership(now);
    }

    /// Reports the homes of the runtime, so that the control plane finds those that it does not know.
    pub fn homes_listed(&mut self, now: Millis, homes: &[HomeReport]) {
        if self.may_act(now) {
            for homes in homes.chunks(Homes::MAX) {
                self.send(AgentFrame::Homes(Homes {
                    homes: homes.to_vec(),
                }));
            }
        }
    }

    /// Reports whether this machine can start sessions.
    pub fn set_problem(&mut self, problem: Option<String>) {
        // The first cause stays, because each change is a write to the replicated log.
        if problem.is_some() == self.problem.is_some() {
            return;
        }
        if let Some(problem) = &problem {
            tracing::error!(
                problem,
                "this machine cannot start sessions; it gets none until that is repaired"
            );
        } else {
            tracing::info!("this machine can start sessions again");
        }
        self.problem = problem;
        if self.is_up() {
            self.heartbeat();
        }
    }

    /// Reports the use of the disk, and whether little of it is left.
    pub(crate) fn set_disk(&mut self, space: Space) {
        let Space {
            report,
            shortage,
            bytes_wanted,
        } = space;
        self.disk = Some(report);
        self.bytes_wanted = bytes_wanted;
        if shortage.is_some() == self.shortage.is_some() {
            if let Some(bytes @ 1..) = bytes_wanted {
                self.request_bytes(bytes);
            }
            return;
        }
        if let Some(problem) = &shortage {
            tracing::error!(
                problem,
                "this machine is low on disk space; it gets no new sessions"
            );
        } else {
            tracing::info!("this machine has enough disk space again");
        }
        self.shortage = shortage;
        if self.is_up() {
            self.heartbeat();
        }
    }

    /// Asks the cluster to erase homes in the trash.
    pub(crate) fn request_bytes(&mut self, bytes: u64) {
        self.bytes_wanted = Some(bytes);
        if self.is_up() {
            self.heartbeat();
        }
    }

    /// Reports the ids of the shared folders.
    pub(crate) fn set_folder_ids(&mut self, ids: BTreeMap<String, String>) {
        let has_changed = self.folder_ids.as_ref() != Some(&ids);
        self.folder_ids = Some(ids);
        if has_changed && self.is_up() {
            self.heartbeat();
        }
    }

    /// Reports the required software that this machine lacks.
    pub fn set_missing(&mut self, missing: BTreeSet<String>) {
        let has_changed = self.missing.as_ref() != Some(&missing);
        self.missing = Some(missing);
        if has_changed && self.is_up() {
            self.heartbeat();
        }
    }

    /// Reports the size of a home.
    pub fn home_measured(&mut self, now: Millis, size: HomeSize) {
        if self.may_act(now) {
            self.send(AgentFrame::HomeSize(size));
        }
    }

    /// Reconnects after a restart of the engine, so that `hello` reports which sessions survived.
    pub fn engine_restarted(&mut self, reason: &str) {
        if !matches!(self.connection, Liveness::Disconnected) {
            self.reconnect(format!("running sessions must be reported again: {reason}"));
        }
    }

    /// Returns the cluster that the data folder belongs to, if it is known.
    pub fn cluster(&self) -> Option<&ClusterId> {
        self.membership.as_ref().map(|membership| &membership.cluster_id)
    }

    /// Handles timeouts. Must be called at the latest at the time that [`Controller::next_tick`] returns.
    pub fn tick(&mut self, now: Millis) {
        match self.connection.tick(now) {
            Due::Nothing => {}
            Due::SendHeartbeat => {
                self.heartbeat();
                if self.may_act(now) {
                    self.remove_exited(now);
                }
            }
            Due::Reconnect(reason) => self.reconnect(reason),
        }
        self.apply_leadership(now);
    }

    /// Returns the latest time for the next call of [`Controller::tick`].
    pub fn next_tick(&self) -> Option<Millis> {
        let leadership = self.leadership.as_ref().and_then(Leadership::next_tick);
        self.connection.next_tick().into_iter().chain(leadership).min()
    }

    /// Stops starting commands, because the agent is about to exit. The control plane delivers queued
    /// commands again.
    pub fn prepare_shutdown(&mut self) {
        self.shutdown.get_or_insert(Shutdown::Agent);
        self.runs.drop_queued();
        if let Some(leadership) = &mut self.leadership {
            leadership.prepare_shutdown();
        }
    }

    /// Like [`Controller::prepare_shutdown`], and tells the control plane that the machine shuts down.
    pub fn announce_machine_shutdown(&mut self) {
        self.shutdown = Some(Shutdown::Machine);
        self.prepare_shutdown();
        if self.is_up() {
            self.heartbeat();
        }
    }

    /// Releases the lease, so that another replica can lead immediately.
    pub fn release(&mut self, now: Millis) {
        if let Some(leadership) = &mut self.leadership {
            leadership.release();
        }
        self.apply_leadership(now);
    }

    /// Returns whether no command is running.
    pub fn is_idle(&self) -> bool {
        self.runs.is_idle()
    }

    /// Returns whether this agent has replicas.
    pub fn is_replica(&self) -> bool {
        self.leadership.is_some()
    }

    /// Returns whether this process receives the agent's commands.
    pub fn leads(&self) -> bool {
        self.is_up()
            && self
                .leadership
                .as_ref()
                .is_none_or(|leadership| leadership.leading_token().is_some())
    }

    /// Returns the token under which a replica may act, and until when.
    pub fn lease_validity(&self) -> Option<(FencingToken, Millis)> {
        self.leadership.as_ref().and_then(Leadership::lease_validity)
    }

    /// Returns the longest time that a replica with a lease may wait for a node to answer, or before it connects again.
    pub fn patience(&self) -> Option<Millis> {
        self.leadership.as_ref().and_then(Leadership::patience)
    }

    /// Returns the highest fencing token seen.
    pub fn highest_token(&self) -> FencingToken {
        self.highest
    }

    /// Returns whether a node has answered `hello` since the agent started.
    pub fn was_welcomed(&self) -> bool {
        self.key.is_some()
    }

    fn handle_welcome(&mut self, now: Millis, welcome: Welcome) {
        if !self.connection.awaits_welcome() {
            return;
        }
        match membership::check_cluster(self.membership.as_ref(), &welcome) {
            ClusterCheck::Accepted => {}
            ClusterCheck::AcceptedIfSaved(found) => {
                self.effects.push_back(Effect::SaveCluster(found.clone()));
                self.membership = Some(found);
            }
            ClusterCheck::OlderBase(ours) => {
                let Welcome { node, base, .. } = welcome;
                self.reconnect(format!(
                    "node {node} has revision base {base}, but the current cluster has {ours}"
                ));
                return;
            }
            ClusterCheck::OtherCluster(ours) => {
                let found = welcome.cluster_id;
                self.effects
                    .push_back(Effect::Exit(Fatal::OtherCluster { ours, found }));
                return;
            }
        }
        self.key = Some(welcome.key);
        let heartbeat = self.connection.welcomed(now, welcome.heartbeat_ms);
        tracing::info!(node = %welcome.node, epoch = %welcome.epoch, heartbeat, "connected");
        self.heartbeat();
        if let Some(leadership) = &mut self.leadership {
            leadership.welcomed(now, welcome.token);
            self.apply_leadership(now);
        } else {
            self.granted = welcome.token;
            self.effects.push_back(Effect::ListHomes);
            self.report_exits(now);
        }
    }

    /// Sends `hello` with all sessions and held leases. `found` may be older than exits that were handled
    /// since.
    fn send_hello(&mut self, now: Millis, found: &[Observed]) {
        let sessions = self.inventory.replace(now, found, self.tracks_exits());
        let leadership = self.leadership.as_ref();
        let replica = leadership.map(|leadership| leadership.replica().clone());
        let leases: Vec<HeldLease> = leadership.map_or_default(Leadership::held_leases);
        self.send(AgentFrame::Hello(Hello {
            protocol: PROTOCOL,
            features: vec![stream::FEATURE.to_owned(), Members::FEATURE.to_owned()],
            replica,
            runtime_id: self.runtime_id.clone(),
            boot_id: self.boot_id.clone(),
            boots: self.boots.clone(),
            sessions,
            leases,
            key: self.key.clone(),
            registration: self.registration.clone(),
        }));
    }

    fn handle_lease_frame(&mut self, now: Millis, frame: &ServerFrame) {
        // A lost lease counts immediately. All other lease frames answer requests of a welcomed connection.
        let is_expected = self.is_up() || matches!(frame, ServerFrame::LeaseLost(_));
        let leadership = match &mut self.leadership {
            Some(leadership) if is_expected => leadership,
            Some(_) | None => {
                tracing::debug!("ignored unexpected lease frame");
                return;
            }
        };
        match frame {
            ServerFrame::LeaseGranted(grant) => leadership.granted(now, grant, self.highest),
            ServerFrame::LeaseObserved(seen) => leadership.observed(now, seen),
            ServerFrame::LeaseRefused(refusal) => leadership.refused(now, refusal),
            ServerFrame::LeaseRenewed(renewal) => leadership.renewed(now, renewal),
            ServerFrame::LeaseLost(loss) => leadership.lost(now, loss),
            ServerFrame::Welcome(_)
            | ServerFrame::Command(_)
            | ServerFrame::Superseded(_)
            | ServerFrame::Ping(_)
            | ServerFrame::StreamOpen(_)
            | ServerFrame::CommandStop(_)
            | ServerFrame::Error(_)
            | ServerFrame::Members(_)
            | ServerFrame::Software(_)
            | ServerFrame::Shutdown(_) => {}
        }
        self.apply_leadership(now);
    }

    /// Carries out the decisions of the leadership state machine.
    fn apply_leadership(&mut self, now: Millis) {
        if let Some(leadership) = &mut self.leadership {
            leadership.tick(now);
        }
        while let Some(effect) = self.leadership.as_mut().and_then(Leadership::next_effect) {
            match effect {
                // The answer to a keepalive also waits for the leader. Only a ping shows that this node is frozen.
                LeadershipEffect::Send(frame @ AgentFrame::LeaseKeepalive(_)) => {
                    self.send(frame);
                    if let Some(patience) = self.patience() {
                        self.connection.record_ping(now, patience);
                        self.effects.push_back(Effect::Ping);
                    }
                }
                LeadershipEffect::Send(frame) => self.send(frame),
                LeadershipEffect::TakeOver(token) => self.effects.push_back(Effect::TakeOver(token)),
                LeadershipEffect::Resume => {
                    if self.problem.is_some() || self.shortage.is_some() {
                        self.heartbeat();
                    }
                    self.effects.push_back(Effect::ListHomes);
                    for (key, outcome) in self.runs.take_unreported() {
                        self.report(now, key, outcome);
                    }
                    self.report_exits(now);
                    self.start_queued(now);
                }
                LeadershipEffect::StandBy => {
                    self.runs.drop_queued();
                    self.runs.clear_unreported();
                    self.inventory.stop_tracking_exits();
                }
            }
        }
    }

    /// Returns whether this process may start commands and send reports.
    pub(crate) fn may_act(&self, now: Millis) -> bool {
        let leadership = self.leadership.as_ref();
        self.is_up() && leadership.is_none_or(|leadership| leadership.may_act(now))
    }

    fn heartbeat(&mut self) {
        let bytes_wanted = self.bytes_wanted.take();
        self.send(AgentFrame::Heartbeat(Heartbeat {
            status: "online".to_owned(),
            active_sessions: u32::try_from(self.inventory.live_count()).unwrap_or(u32::MAX),
            capacity: None,
            problem: self.problem.clone().or_else(|| self.shortage.clone()),
            low_on_disk: self.problem.is_none() && self.shortage.is_some(),
            disk: self.disk,
            bytes_wanted,
            folder_ids: self.folder_ids.clone(),
            missing: self.missing.clone(),
            shutting_down: self.shutdown == Some(Shutdown::Machine),
        }));
        self.effects.push_back(Effect::Ping);
    }

    fn send(&mut self, frame: AgentFrame) {
        self.effects.push_back(Effect::Send(Box::new(frame)));
    }

    fn reconnect(&mut self, reason: String) {
        self.disconnected();
        self.effects.push_back(Effect::Reconnect(reason));
    }
}
