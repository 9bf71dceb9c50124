//! Main loop of the agent. Connects the session state machine to the network, the executor, runtime events
//! and the clock.
//!
//! Invariant: the loop never waits for a runtime, a node or another task, so heartbeats are always on time.
//! It polls the connection attempt like any other event. Commands run as tasks and return their outcomes
//! through a channel. The only exception is writing the cluster's identity, which happens rarely and must be
//! durable before any command starts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use regent_client::Client;
use regent_client::backoff::FullJitter;
use regent_client::clock::boot_ms;
use regent_panics::contain;
use regent_types::agent::{Capabilities, RegisterAgent};
use regent_types::duration::HumanDuration;
use regent_types::frame::{CommandFrame, Reason, ServerFrame};
use regent_types::{ClusterId, FencingToken, SessionName};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument as _;
use tracing::field::{Empty, display};

use crate::attempt::{ConnectAttempt, ConnectError, NewConnection};
use crate::connection::{Connection, ConnectionEvent, NodeAddress};
use crate::control::membership::cluster_file;
use crate::control::{ClusterIdentity, Controller, Effect, Fatal, InitialState};
use crate::disk::DiskEvent;
use crate::error::Error;
use crate::error_chain::error_chain;
use crate::execute::action::{Action, ActionKind, CommandScope, DISK, WAITS_FOR, early_exit};
use crate::execute::journal::Outcome;
use crate::execute::permit::Permit;
use crate::execute::{Executor, Recovered, Takeover};
use crate::finding::{Finding, Report};
use crate::health::HealthChecks;
use crate::host_lease::HostLease;
use crate::machine_shutdown;
use crate::members;
use crate::options::Options;
use crate::saves::Saves;
use crate::self_check::{self, Checked};
use crate::shutdown;
use crate::streams::SessionStreams;
use regent_linux::deadlines::Deadlines;
use regent_linux::files;
use regent_runtime::run_blocking;
use regent_runtime::{
    Exit, FULL_GRACE, HomeReport, Observed, ObservedState, Runtime, RuntimeEvent, SessionRef, StartId,
};

/// Upper bound of the first reconnect delay.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Upper bound of all later reconnect delays.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Lifetime after which a connection counts as stable and resets the backoff.
const STABLE_CONNECTION: Duration = MAX_BACKOFF;
/// Number of consecutive authentication failures after which the agent exits, if no node ever accepted it. A
/// single failure may come from a node that has not applied a new token yet.
const MAX_AUTH_FAILURES: u32 = 6;
/// Timeout of a registration, including retries.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for running commands to finish and be recorded when the agent exits. The next start determines the
/// outcome of the others.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a first takeover. After that the replica releases the lease, because another replica may reach the engine. It doubles
/// with each failure in a row, because all replicas may have a slow engine with many sessions to list.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TAKEOVER_TIMEOUT: Duration = Duration::from_mins(5);
/// Grace period of a session that takes too much disk space. It may go on writing for that long.
const DISK_GRACE: Duration = Duration::from_secs(2);
/// Capacity of the queue for task results. Tasks wait if it is full.
const RESULT_QUEUE_CAPACITY: usize = 64;

/// Runs an agent until `shutdown` is cancelled (returns `Ok`) or a fatal error occurs.
pub async fn run(
    options: Options,
    runtime: Arc<dyn Runtime>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let ended = CancellationToken::new();
    let _renewals = ended.clone().drop_guard();
    let mut service = AgentService::start(options, runtime, ended).await?;
    let ended = service.serve(&shutdown).await;
    // A superseded replica or a standby must not stop the leader's sessions.
    let with_sessions = service.options.stop_sessions_on_exit
        && ended.is_ok()
        && (service.session.leads() || !service.session.is_replica());
    // A superseded replica must not release the lease.
    if ended.is_ok() {
        service.release().await;
    }
    service.end(with_sessions).await;
    if let Err(Error::Deleted { last_token }) = ended {
        let token = service.session.highest_token();
        shutdown::after_deletion(&*service.runtime, token, last_token, &shutdown).await?;
    }
    ended
}

/// Result of a background task.
enum TaskResult {
    Finished(Box<CommandFrame>, Outcome),
    Listed(Vec<Observed>),
    Homes(Vec<HomeReport>),
    /// A session exited; with its last output if it failed.
    Exited(SessionName, StartId, Exit, Option<String>),
    /// The halt of a session ended; with its last output if it succeeded.
    Halted(SessionRef, Exit, Result<Option<String>, String>),
    TookOver(FencingToken, Result<Takeover, String>),
}

struct AgentService {
    options: Options,
    client: Client,
    runtime: Arc<dyn Runtime>,
    executor: Executor,
    session: Controller,
    permit: Permit,
    streams: SessionStreams,
    health: HealthChecks,
    findings: mpsc::Receiver<Report>,
    disk_events: mpsc::Receiver<DiskEvent>,
    checked: mpsc::Receiver<Checked>,
    /// Sessions with an outcome or an event since the last check. The list of the next check may be older than that.
    changed_since_check: BTreeSet<SessionName>,
    /// Requests a thorough check of the machine.
    doubt: Arc<Notify>,
    events: BoxStream<'static, RuntimeEvent>,
    /// Deadline for running commands, set when the agent starts to shut down.
    shutdown_deadline: Option<Instant>,
    /// URL of the node that the agent is connected to, or tries next.
    server: String,
    members: watch::Sender<members::Announcement>,
    registered: bool,
    /// Cluster id that the runtime uses to find its sessions, once it is known.
    cluster: Option<ClusterId>,
    has_led: bool,
    takeover_timeout: Duration,
    auth_failures: u32,
    backoff: FullJitter,
    attempt: Option<ConnectAttempt>,
    connection: Option<Connection>,
    /// When the current or the last connection was established.
    connected_at: Option<Instant>,
    result_sender: mpsc::Sender<TaskResult>,
    results: mpsc::Receiver<TaskResult>,
    tasks: TaskTracker,
    /// Cancels the running commands, so that none starts a program after the agent has ended the others.
    cancel_commands: CancellationToken,
}

impl AgentService {
    async fn start(
        options: Options,
        runtime: Arc<dyn Runtime>,
        ended: CancellationToken,
    ) -> Result<Self, Error> {
        let client = Client::with_trust(&options.servers, Some(options.token.clone()), &options.trust)?
            .with_timeout(REGISTER_TIMEOUT);
        // Spreads agents over the nodes.
        let mut given = client.servers();
        let server = given.swap_remove(rand::random_range(0..given.len()));
        let members = members::follow(&client, options.data.join("members.json")).await;
        let host_lease = (runtime.deadlines().cloned()).map(|deadlines| {
            HostLease::spawn(
                client.clone(),
                &options.agent_id,
                options.host_timeout,
                deadlines,
                ended.clone(),
            )
        });
        let path = cluster_file(&options.data);
        let membership = {
            let path = path.clone();
            run_blocking(move || files::read_json::<ClusterIdentity>(&path)).await
        }
        .map_err(|source| Error::ClusterIdentity { path, source })?;
        if let Some(known) = &membership {
            runtime.set_cluster(known.origin());
        }
        // Subscribes before the first list, so that no exit is missed.
        let events = runtime.watch();
        let found = runtime.list().await?;
        let replica = options.candidacy();
        if replica.is_none() {
            runtime.complete_starts();
        }
        let permit = match replica {
            Some(_) => Permit::for_replica(),
            None => Permit::unlimited(),
        };
        let opened = Executor::open(
            options.agent_id.clone(),
            runtime.clone(),
            &options.data,
            permit.clone(),
        );
        let mut executor = opened?;
        executor.host_lease = host_lease;
        let own = permit.clone();
        let is_permitted = move |token| own.check(token).is_ok();
        executor.saves = Saves::new(
            &options,
            &client,
            runtime.clone(),
            executor.fence.clone(),
            is_permitted,
        );
        if let Some(saves) = executor.saves.clone() {
            tokio::spawn(saves.run(ended.clone().cancelled_owned()));
        }
        let recovered = recover(executor.clone(), &options, found).await?;
        let cluster = membership.as_ref().map(|known| known.origin().clone());
        let session = Controller::new(InitialState {
            replica,
            runtime_id: runtime.runtime_id().to_owned(),
            boot_id: runtime.deadlines().map(Deadlines::boot_id).unwrap_or_default(),
            membership,
            highest: recovered.highest,
            outcomes: recovered.outcomes,
            parallel: options.parallel,
        });
        let (result_sender, results) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let (finding_sender, findings) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let (check_sender, checked) = mpsc::channel(1);
        let doubt = Arc::<Notify>::default();
        let checks = self_check::run(runtime.clone(), options.data.clone(), doubt.clone(), check_sender);
        tokio::spawn(ended.clone().run_until_cancelled_owned(checks));
        let disk = executor.disk.clone();
        disk.policy.lock().reserve = options.disk_reserve;
        executor.allowed_networks = options.allowed_networks.clone().into();
        let health = HealthChecks::new(runtime.clone(), disk.clone(), finding_sender);
        let (disk_sender, disk_events) = mpsc::channel(RESULT_QUEUE_CAPACITY);
        let watch = disk.clone().watch(health.enabled.clone(), disk_sender);
        tokio::spawn(ended.run_until_cancelled_owned(watch));
        Ok(Self {
            client,
            checked,
            changed_since_check: BTreeSet::new(),
            doubt,
            health,
            disk_events,
            findings,
            streams: SessionStreams::new(
                runtime.clone(),
                executor.logs().clone(),
                disk,
                executor.saves.clone(),
            ),
            runtime,
            executor,
            session,
            permit,
            events,
            shutdown_deadline: None,
            server,
            members,
            registered: false,
            cluster,
            has_led: false,
            takeover_timeout: TAKEOVER_TIMEOUT,
            auth_failures: 0,
            backoff: FullJitter::new(INITIAL_BACKOFF, MAX_BACKOFF),
            attempt: None,
            connection: None,
            connected_at: None,
            result_sender,
            results,
            tasks: TaskTracker::new(),
            cancel_commands: CancellationToken::new(),
            options,
        })
    }

    async fn serve(&mut self, shutdown: &CancellationToken) -> Result<(), Error> {
        self.attempt = Some(self.connect_after(Duration::ZERO));
        let machine_shutdown = self.options.machine_shutdown.clone();
        let mut is_announced = false;
        loop {
            // Tokio's timers stop during suspend, but the session's clock does not. Timers may therefore fire
            // late after a resume. Each check reads the clock again.
            let tick = self.session.next_tick().map(|at| {
                let wait = at.saturating_sub(boot_ms());
                tokio::time::sleep(Duration::from_millis(wait))
            });
            tokio::select! {
                biased;
                () = machine_shutdown.cancelled(), if !is_announced => {
                    is_announced = true;
                    self.stop_with_machine(shutdown.clone());
                }
                () = shutdown.cancelled(), if self.shutdown_deadline.is_none() => {
                    self.shutdown_deadline = Some(Instant::now() + SHUTDOWN_TIMEOUT);
                    self.session.prepare_shutdown();
                }
                () = or_pending(self.shutdown_deadline.map(tokio::time::sleep_until)) => return Ok(()),
                () = or_pending(tick) => {
                    self.session.tick(boot_ms());
                }
                attempted = or_pending(self.attempt.as_mut()) => {
                    self.attempt = None;
                    self.finish_attempt(attempted)?;
                }
                Some(result) = self.results.recv() => self.handle_result(result),
                Some(event) = self.events.next() => self.handle_runtime_event(event),
                connection_event = or_pending(self.connection.as_mut().map(|connection| connection.next().boxed())) => {
                    self.handle_connection_event(connection_event);
                }
                Some(report) = self.findings.recv() => self.handle_finding(report),
                Some(event) = self.disk_events.recv() => match event {
                    DiskEvent::Halt(report) => self.handle_finding(report),
                    DiskEvent::Space(report, shortage) => self.session.set_disk(report, shortage),
                    DiskEvent::HomeSize(size) => self.session.home_measured(boot_ms(), size),
                },
                Some(checked) = self.checked.recv() => self.handle_check(checked),
            }
            self.run_effects().await?;
            // A replica keeps its lease until its running commands are reported, so that the next leader
            // continues from there. Without replicas, the next start reports them.
            if self.shutdown_deadline.is_some() && (self.session.is_idle() || !self.session.is_replica()) {
                return Ok(());
            }
        }
    }

    /// Stops the sessions of this machine in the background, and then the agent.
    fn stop_with_machine(&mut self, exit: CancellationToken) {
        if !self.runtime.is_local() {
            return exit.cancel();
        }
        self.session.announce_machine_shutdown();
        // The stops would make them fail. Without an outcome, they are delivered again after the boot.
        self.cancel_commands.cancel();
        let executor = self.executor.clone();
        let runtime = self.runtime.clone();
        let data = self.options.data.clone();
        self.spawn(async move {
            machine_shutdown::run(&executor, &*runtime, &data).await;
            exit.cancel();
        });
    }

    /// Releases the lease, so that the next replica does not have to wait for its expiry.
    async fn release(&mut self) {
        self.session.prepare_shutdown();
        self.session.release(boot_ms());
        if let Err(error) = self.run_effects().await {
            tracing::warn!(%error, "failed to release lease; it will expire after its TTL");
        }
    }

    /// Closes the connection, waits for running commands to be recorded, and optionally stops all sessions.
    async fn end(&mut self, with_sessions: bool) {
        let shutdown_deadline = self
            .shutdown_deadline
            .unwrap_or_else(|| Instant::now() + SHUTDOWN_TIMEOUT);
        self.attempt = None;
        self.health.adopt(&[]);
        self.session.disconnected();
        if let Some(connection) = self.connection.take() {
            connection.close().await;
        }
        self.tasks.close();
        // Outcomes are already on disk, so their results can be dropped.
        self.results.close();
        if tokio::time::timeout_at(shutdown_deadline, self.tasks.wait())
            .await
            .is_err()
        {
            tracing::info!(
                left = self.tasks.len(),
                "exiting while commands are running; the next start determines their outcomes"
            );
            self.cancel_commands.cancel();
        }
        if with_sessions
            && tokio::time::timeout(
                shutdown::STOP_SESSIONS_TIMEOUT,
                shutdown::stop_sessions(&*self.runtime, self.session.highest_token()),
            )
            .await
            .is_err()
        {
            tracing::warn!("timed out stopping sessions; some are still running");
        }
        // Otherwise the next start of the agent finds what is left.
        if with_sessions
            && tokio::time::timeout(shutdown::CLOSE_TIMEOUT, self.runtime.close())
                .await
                .is_err()
        {
            tracing::warn!("timed out waiting for the runtime; a container may be left");
        }
    }

    /// Registers the agent if necessary, lists the runtime's sessions, and connects.
    fn connect_after(&self, wait: Duration) -> ConnectAttempt {
        let register = (!self.registered).then(|| (self.client.clone(), self.registration()));
        let runtime = self.runtime.clone();
        // The cluster file or the first `welcome` provides the cluster id. A shared runtime needs it before
        // its first list.
        let ask = (self.cluster.is_none() && runtime.is_shared()).then(|| self.client.clone());
        let address = self.server_address();
        // Later exits are observed by this process.
        let logs = (!self.session.was_welcomed()).then(|| self.executor.logs().clone());
        async move {
            tokio::time::sleep(wait).await;
            if let Some((client, registration)) = register
                && let Err(error) = client.register_agent(&registration).await
            {
                let error = ConnectError::Register(error);
                // Only a connection tells a deleted agent from a revoked token.
                if error.is_refusal()
                    && address.cluster.is_some()
                    && let Err(deleted) = Connection::dial(&address).await.map_err(ConnectError::Dial)
                    && deleted.deletion().is_some()
                {
                    return Err(deleted);
                }
                return Err(error);
            }
            let mut cluster = None;
            if let Some(client) = ask {
                let seen = client.cluster().await.map_err(ConnectError::Cluster)?;
                let origin = seen.former_cluster_ids.last().cloned();
                let found = origin.or(seen.cluster_id).ok_or(ConnectError::Forming)?;
                runtime.set_cluster(&found);
                cluster = Some(found);
            }
            // Lists sessions before dialing, because a node waits only briefly for `hello`.
            let mut found = runtime.list().await.map_err(ConnectError::Runtime)?;
            if let Some(logs) = logs {
                logs.add_last_outputs(&mut found).await;
            }
            let connection = Connection::dial(&address).await.map_err(ConnectError::Dial)?;
            Ok(NewConnection {
                connection,
                found,
                cluster,
            })
        }
        .boxed()
    }

    /// Returns the address of the node that the agent is connected to, or tries next.
    fn server_address(&self) -> NodeAddress {
        NodeAddress {
            server: self.server.clone(),
            client: self.client.clone(),
            agent: self.options.agent_id.clone(),
            replica: self.options.replica.clone(),
            cluster: self.session.cluster().cloned(),
            led: self.has_led.then(|| self.runtime.runtime_id().to_owned()),
        }
    }

    fn registration(&self) -> RegisterAgent {
        let platform = if self.options.platform.is_empty() {
            self.runtime.kind().as_str().to_owned()
        } else {
            self.options.platform.clone()
        };
        let capabilities = Capabilities {
            isolation: Some(self.runtime.isolation()),
            runs: Some(self.runtime.template_kinds().to_vec()),
            host_timeout: Some(HumanDuration(
                u64::try_from(self.options.host_timeout.as_millis()).unwrap_or(u64::MAX),
            )),
            home_storage: self.options.home_storage.clone(),
            saves_on: (self.executor.saves.as_ref())
                .map(|_| procfs::sys::kernel::random::boot_id().unwrap_or_default()),
        };
        RegisterAgent {
            agent_id: self.options.agent_id.clone(),
            platform,
            region: self.options.region.clone(),
            capacity: self.options.capacity,
            labels: self.options.labels.clone(),
            allowed_users: None,
            allowed_groups: None,
            metadata: serde_json::json!({ "version": env!("CARGO_PKG_VERSION"), "runtime": self.runtime.kind() }),
            capabilities: Some(capabilities),
        }
    }

    fn finish_attempt(&mut self, attempted: Result<NewConnection, ConnectError>) -> Result<(), Error> {
        match attempted {
            Ok(NewConnection {
                connection,
                found,
                cluster,
            }) => {
                self.registered = true;
                self.cluster = self.cluster.take().or(cluster);
                self.connection = Some(connection);
                self.connected_at = Some(Instant::now());
                // Later lists may be older than the outcomes of commands. A replica adopts sessions in its takeover.
                if !self.session.was_welcomed() && !self.session.is_replica() {
                    self.health.adopt(&found);
                }
                self.session.connected(boot_ms(), &found);
            }
            Err(error) => {
                if let Some(last_token) = error.deletion() {
                    return Err(Error::Deleted { last_token });
                }
                if matches!(error, ConnectError::Dial(_)) {
                    self.registered = !error.is_unknown_agent();
                }
                if error.is_refusal() {
                    self.auth_failures += 1;
                    if self.auth_failures >= MAX_AUTH_FAILURES && !self.session.was_welcomed() {
                        return Err(Error::Refused(error.to_string()));
                    }
                } else {
                    self.auth_failures = 0;
                }
                self.retry(&error.to_string());
            }
        }
        Ok(())
    }

    fn handle_connection_event(&mut self, event: ConnectionEvent) {
        let now = boot_ms();
        match event {
            ConnectionEvent::Frame(frame) => {
                if let (ServerFrame::Command(command), Some(lease)) = (&frame, &self.executor.host_lease) {
                    lease.observe(command);
                }
                if let (ServerFrame::Welcome(welcome), Some(saves)) = (&frame, &self.executor.saves) {
                    saves.set_key(welcome.key.clone());
                }
                if let ServerFrame::Members(members) = &frame
                    && self.session.is_up()
                {
                    self.members.send_replace(
                        self.session
                            .cluster()
                            .map(|id| (id.clone(), members.urls.clone())),
                    );
                }
                self.session.frame(now, frame);
                self.has_led |= self.session.leads();
            }
            ConnectionEvent::Traffic => self.session.record_traffic(now),
            ConnectionEvent::Closed { superseded, reason } => {
                self.connection = None;
                // A close before `welcome` may mean that the agent is no longer registered.
                self.registered &= self.session.is_up();
                if superseded {
                    self.session
                        .frame(now, ServerFrame::Superseded(Reason { reason }));
                } else {
                    self.session.disconnected();
                    self.retry(&reason);
                }
            }
        }
    }

    fn handle_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::Finished(command, outcome) => {
                if matches!(outcome, Outcome::Failed { .. })
                    && ActionKind::from_name(&command.action) == Some(ActionKind::Start)
                {
                    self.doubt.notify_one();
                }
                if let CommandScope::Session(session) = CommandScope::of(&command) {
                    self.changed_since_check.insert(session);
                }
                self.update_health_check(&command, &outcome);
                self.session.finished(boot_ms(), &command, outcome);
            }
            TaskResult::Halted(halted, exit, result) => {
                let session = &halted.session;
                let start_id = halted.start_id;
                match result {
                    Ok(output) => self.record_exit(session, start_id, exit, output),
                    Err(error) => {
                        tracing::warn!(%session, error, "failed to halt session; retrying");
                    }
                }
                self.session.halt_finished(boot_ms(), &halted);
            }
            TaskResult::TookOver(token, Ok(Takeover { found, outcomes })) => {
                self.takeover_timeout = TAKEOVER_TIMEOUT;
                if token >= self.session.highest_token() {
                    self.health.adopt(&found);
                }
                self.session.taken_over(boot_ms(), token, &found, outcomes);
            }
            TaskResult::TookOver(token, Err(reason)) => {
                self.takeover_timeout = MAX_TAKEOVER_TIMEOUT.min(self.takeover_timeout * 2);
                self.session.takeover_failed(boot_ms(), token, &reason);
            }
            TaskResult::Exited(session, start_id, exit, output) => {
                self.record_exit(&session, start_id, exit, output);
            }
            TaskResult::Homes(homes) => self.session.homes_listed(boot_ms(), &homes),
            TaskResult::Listed(found) => {
                for one in found {
                    match one.state {
                        // The session was killed together with its runtime. Reconnecting reports it as
                        // missing, not as failed.
                        ObservedState::Exited(Exit::Unknown) => {
                            self.engine_restarted("sessions disappeared without an exit status");
                        }
                        ObservedState::Exited(exit) => self.exited(one.session, one.start_id, exit),
                        ObservedState::Starting | ObservedState::Running | ObservedState::Hibernated => {}
                    }
                }
            }
        }
    }

    fn handle_check(&mut self, checked: Checked) {
        let changed = std::mem::take(&mut self.changed_since_check);
        if let Ok(Some(found)) = &checked {
            if self.session.sessions_listed(boot_ms(), found) {
                self.doubt.notify_one();
            }
            // Makes up for events that arrived during a command, or without a connection.
            for one in found.iter().filter(|one| !changed.contains(&one.session)) {
                self.rescheduled(one);
            }
        }
        self.session.set_problem(checked.err());
    }

    /// Suspends the checks of a session that its backend has interrupted. They begin with a new start period when it runs again.
    fn rescheduled(&mut self, observed: &Observed) {
        if !self.session.rescheduled(boot_ms(), observed) {
            return;
        }
        match &observed.scheduling.waits_for {
            Some(condition) => {
                tracing::info!(session = %observed.session, condition, "session was interrupted; waiting");
                self.health.pause(&observed.session);
            }
            None => self.health.resume(&observed.session, false),
        }
    }

    fn handle_runtime_event(&mut self, event: RuntimeEvent) {
        match event {
            RuntimeEvent::Exited {
                session,
                start_id,
                exit,
                token: _,
            } => {
                tracing::info!(%session, start = %start_id, %exit, "session exited");
                self.exited(session, start_id, exit);
            }
            RuntimeEvent::Changed { observed, reason } => {
                tracing::info!(session = %observed.session, reason, "session changed");
                self.session.changed(boot_ms(), *observed, reason);
            }
            RuntimeEvent::Rescheduled(observed) => {
                self.rescheduled(&observed);
                self.changed_since_check.insert(observed.session);
            }
            RuntimeEvent::Progress {
                session,
                message,
                percent,
            } => self.session.progressed(boot_ms(), &session, message, percent),
            RuntimeEvent::Restarted { reason } => {
                tracing::warn!(reason, "runtime engine restarted");
                self.engine_restarted(&reason);
            }
            RuntimeEvent::Lagged => {
                let runtime = self.runtime.clone();
                let result_sender = self.result_sender.clone();
                self.spawn(async move {
                    match runtime.list().await {
                        // Fails only while the agent is exiting.
                        Ok(found) => drop(result_sender.send(TaskResult::Listed(found)).await),
                        Err(error) => tracing::warn!(%error, "failed to list sessions; exits will be reported after reconnecting"),
                    }
                });
            }
        }
    }

    fn engine_restarted(&mut self, reason: &str) {
        // The current attempt may have listed sessions before the restart.
        if self.attempt.is_some() {
            self.attempt = Some(self.connect_after(Duration::ZERO));
        }
        self.session.engine_restarted(reason);
    }

    /// Reports an exit. Reads the last output of a failed session first.
    fn exited(&mut self, session: SessionName, start_id: StartId, exit: Exit) {
        if exit == Exit::Code(0) {
            return self.record_exit(&session, start_id, exit, None);
        }
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        self.spawn(async move {
            let output = executor.logs().last_output(&session, start_id).await;
            let result = TaskResult::Exited(session, start_id, exit, output);
            // Fails only while the agent is exiting.
            let _ = result_sender.send(result).await;
        });
    }

    fn record_exit(&mut self, session: &SessionName, start_id: StartId, exit: Exit, output: Option<String>) {
        self.health.remove(session, start_id);
        self.session.exited(boot_ms(), session, start_id, exit, output);
    }

    /// Starts, resumes or ends the health check of a session after a command.
    fn update_health_check(&mut self, command: &CommandFrame, outcome: &Outcome) {
        let CommandScope::Session(session) = CommandScope::of(command) else {
            return;
        };
        let (mut completed, is_ready) = match outcome {
            Outcome::Completed { result } => (
                Action::parse(&self.options.agent_id, command).ok(),
                result[WAITS_FOR].is_null(),
            ),
            Outcome::Waiting { .. } => return,
            Outcome::Failed { .. } => (None, false),
        };
        if let (Some(Action::Start(spec)), Outcome::Completed { result }) = (&mut completed, outcome) {
            spec.disk = serde_json::from_value(result[DISK].clone()).ok().or(spec.disk);
        }
        self.health.finished(&session, completed.as_ref(), is_ready);
        // The exit of the program may arrive before the outcome of its start.
        if let Some(Action::Start(spec)) = completed
            && self.session.has_exited(&session, spec.start_id)
        {
            self.health.remove(&session, spec.start_id);
        }
    }

    fn handle_finding(&mut self, report: Report) {
        let Report {
            session,
            start_id,
            finding,
            outdated,
        } = report;
        let waits_for = match finding {
            _ if outdated.is_cancelled() => return,
            Finding::Unhealthy(error) => {
                return self.halt(session, start_id, Exit::Unhealthy, &error, FULL_GRACE);
            }
            Finding::OutOfDisk(why) => {
                return self.halt(session, start_id, Exit::OutOfDisk, &why, DISK_GRACE);
            }
            Finding::WaitsFor(condition) => Some(condition),
            Finding::Ready => None,
        };
        if !self
            .session
            .readiness(boot_ms(), session.clone(), start_id, waits_for)
        {
            self.health.resume(&session, false);
        }
    }

    /// Halts a session, unless this process must not act now.
    fn halt(&mut self, session: SessionName, start_id: StartId, exit: Exit, why: &str, grace: Duration) {
        let Some(target) = self
            .session
            .begin_halt(boot_ms(), session, start_id, exit, why.to_owned())
        else {
            return;
        };
        tracing::warn!(session = %target.session, start = %start_id, why, "session {exit}; halting it");
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        self.spawn(async move {
            // A panic in a runtime must not block later commands for the same session.
            let result = match contain(executor.halt(&target, grace)).await {
                Ok(Ok(())) => Ok(executor.logs().last_output(&target.session, start_id).await),
                Ok(Err(error)) => Err(error),
                Err(_) => Err("the runtime panicked".to_owned()),
            };
            // Fails only while the agent is exiting.
            let _ = result_sender.send(TaskResult::Halted(target, exit, result)).await;
        });
    }

    async fn run_effects(&mut self) -> Result<(), Error> {
        // Without a connection, the control plane could not restart a halted session.
        self.health.set_enabled(self.session.may_act(boot_ms()));
        self.permit.set(self.session.permit());
        while let Some(effect) = self.session.next_effect() {
            match effect {
                Effect::Send(frame) => {
                    let sent = self
                        .connection
                        .as_ref()
                        .is_none_or(|connection| connection.send(frame));
                    self.disconnect_unless(sent);
                }
                Effect::Ping => {
                    let sent = self.connection.as_ref().is_none_or(Connection::ping);
                    self.disconnect_unless(sent);
                }
                Effect::SaveCluster(membership) => {
                    let found = membership.origin();
                    match &self.cluster {
                        Some(ours) if ours != found => {
                            let ours = ours.clone();
                            let found = found.clone();
                            return Err(Fatal::OtherCluster { ours, found }.into());
                        }
                        Some(_) => {}
                        None => {
                            self.runtime.set_cluster(found);
                            self.cluster = Some(found.clone());
                        }
                    }
                    let path = cluster_file(&self.options.data);
                    let write = {
                        let path = path.clone();
                        run_blocking(move || files::write_json(&path, &membership)).await
                    };
                    write.map_err(|source| Error::ClusterIdentity { path, source })?;
                }
                Effect::Execute(command) => self.begin(command),
                Effect::TakeOver(token) => self.take_over(token),
                Effect::Forget(key) => self.executor.forget(key),
                Effect::Remove(session) => {
                    let executor = self.executor.clone();
                    self.spawn(async move { executor.remove(&session).await });
                }
                Effect::ListHomes => self.list_homes(),
                Effect::OpenStream(request) => self.streams.open(*request, self.server_address()),
                Effect::Reconnect(reason) => {
                    self.connection = None;
                    self.retry(&reason);
                }
                Effect::Exit(fatal) => return Err(fatal.into()),
            }
        }
        // After the effects, which tell the runtime its cluster.
        if let Some(saves) = &self.executor.saves {
            saves.set_leading(
                self.session
                    .may_act(boot_ms())
                    .then(|| self.session.highest_token()),
            );
        }
        Ok(())
    }

    fn begin(&mut self, command: Box<CommandFrame>) {
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        let id = &command.command_id;
        let run = command.run;
        let action = &command.action;
        let session = match CommandScope::of(&command) {
            CommandScope::Session(session) => {
                self.health.pause(&session);
                Some(display(session))
            }
            CommandScope::Agent => None,
        };
        let span = tracing::info_span!("command", command = %id, run, action, session);
        // Exported as a trace.
        let cluster = self.cluster.as_ref().map(ClusterId::as_str);
        let execute = tracing::debug_span!("execute", otel.kind = "consumer", cluster, command = %id, run, action,
            otel.status_description = Empty);
        let work = async move {
            tracing::info!("started");
            // A panic in a runtime must not block later commands for the same session.
            let outcome = contain(executor.execute(&command))
                .instrument(execute.clone())
                .await;
            let outcome = outcome.unwrap_or_else(|_| Outcome::Failed {
                error: "internal error of the agent; see its log".to_owned(),
                retryable: true,
                is_home_missing: false,
            });
            match &outcome {
                Outcome::Completed { .. } => {
                    tracing::info!("completed");
                }
                Outcome::Waiting { condition } => tracing::info!(condition, "waiting"),
                Outcome::Failed { error, retryable, .. } => {
                    execute.record("otel.status_description", error);
                    tracing::warn!(error, retryable, "failed");
                }
            }
            drop(execute);
            // Reported before the outcome, so that the session never counts as running.
            if let Outcome::Completed { result } = &outcome
                && let Some((session, start_id, exit)) = early_exit(&command, result)
            {
                let output = match exit {
                    Exit::Code(0) => None,
                    _ => executor.logs().last_output(&session, start_id).await,
                };
                let _ = result_sender
                    .send(TaskResult::Exited(session, start_id, exit, output))
                    .await;
            }
            // Fails only while the agent is exiting.
            let _ = result_sender.send(TaskResult::Finished(command, outcome)).await;
        };
        let cancelled = self.cancel_commands.clone();
        self.tasks
            .spawn(cancelled.run_until_cancelled_owned(work.instrument(span)));
    }

    /// Runs a background task. Boxes it, so that tokio's code for a task is compiled only once.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task.boxed());
    }

    fn list_homes(&self) {
        let runtime = self.runtime.clone();
        let result_sender = self.result_sender.clone();
        self.spawn(async move {
            match runtime.homes().await {
                // Fails only while the agent is exiting.
                Ok(homes) => drop(result_sender.send(TaskResult::Homes(homes)).await),
                Err(error) => {
                    tracing::warn!(%error, "failed to list homes; they will be reported after reconnecting");
                }
            }
        });
    }

    fn take_over(&mut self, token: FencingToken) {
        let executor = self.executor.clone();
        let result_sender = self.result_sender.clone();
        let timeout = self.takeover_timeout;
        self.spawn(async move {
            let taken = tokio::time::timeout(timeout, executor.take_over(token)).await;
            let taken = match taken {
                Ok(taken) => taken.map_err(|error| error_chain(&error)),
                Err(_) => Err(format!("takeover timed out after {} ms", timeout.as_millis())),
            };
            // Fails only while the agent is exiting.
            let _ = result_sender.send(TaskResult::TookOver(token, taken)).await;
        });
    }

    fn disconnect_unless(&mut self, sent: bool) {
        if !sent {
            self.connection = None;
            self.session.disconnected();
            self.retry("send queue is full");
        }
    }

    /// Schedules a connection attempt to the next node.
    fn retry(&mut self, reason: &str) {
        if self.attempt.is_some() {
            return;
        }
        let connected_at = self.connected_at.take();
        // A leader reconnects quickly, because it can renew its lease only over a new connection.
        let leads = self.session.permit().is_some_and(|(_, until)| boot_ms() < until);
        if connected_at.is_some_and(|at| leads || at.elapsed() >= STABLE_CONNECTION) {
            self.backoff.reset();
        }
        let mut wait = self.backoff.next_delay();
        // Also after its guard has expired: the TTL restarts when the cluster has a quorum again.
        if let Some(patience) = self.session.patience() {
            wait = wait.min(Duration::from_millis(patience / 2));
        }
        tracing::warn!(server = %self.server, reason, wait_ms = wait.as_millis(), "not connected; retrying");
        let servers = self.client.servers();
        let next = servers
            .iter()
            .rposition(|server| *server == self.server)
            .map_or(0, |index| index + 1);
        self.server.clone_from(&servers[next % servers.len()]);
        self.attempt = Some(self.connect_after(wait));
    }
}

/// Reads the fence and the journal at the start.
async fn recover(executor: Executor, options: &Options, found: Vec<Observed>) -> Result<Recovered, Error> {
    if options.replica.is_none() {
        return Ok(run_blocking(move || executor.recover(&found)).await?);
    }
    // The leader may be executing unfinished journal entries. The takeover recovers them.
    Ok(Recovered {
        highest: run_blocking(move || executor.highest()).await?,
        outcomes: Vec::new(),
    })
}

/// Waits for the future, or forever if there is none.
async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
