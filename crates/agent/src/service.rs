//! Main loop of the agent. Connects the [`Controller`] to the network, the executor, runtime events
//! and the clock.
//!
//! Invariant: the loop never waits for a runtime, a node or another task, so heartbeats are always on time.
//! It polls the connection attempt like any other event. Commands run as tasks and return their outcomes
//! through a channel. The only exception is writing the cluster's identity, which happens rarely and must be
//! durable before any command starts.
//!
//! `startup` builds the service. Each turn of the loop then passes one event to the controller: `connect` handles those of the
//! connection, and `events` all others. After each event, `effects` carries out what the controller has decided.

mod connect;
mod effects;
mod events;
mod startup;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use regent_client::clock::boot_ms;
use regent_client::{Backoff, Client};
use regent_runtime::{Exit, HomeReport, Observed, Runtime, RuntimeEvent, SessionRef, StartId};
use regent_types::frame::CommandFrame;
use regent_types::{ClusterId, FencingToken, SessionName};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::attempt::ConnectAttempt;
use crate::connection::Connection;
use crate::control::Controller;
use crate::disk::DiskEvent;
use crate::error::Error;
use crate::execute::journal::Outcome;
use crate::execute::lease_check::LeaseCheck;
use crate::execute::{Executor, Takeover};
use crate::finding::Report;
use crate::folder_ids::FolderIdCheck;
use crate::health::HealthChecks;
use crate::options::Options;
use crate::self_check::Checked;
use crate::software::SoftwareCheck;
use crate::streams::SessionStreams;
use crate::{machine_shutdown, shutdown};

/// Upper bound of the first reconnect delay.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Upper bound of all later reconnect delays.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Time for running commands to finish and be recorded when the agent exits. The next start determines the
/// outcome of the others.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a first takeover. After that the replica releases the lease, because another replica may reach the engine.
/// The timeout doubles with each failure in a row, because all replicas may have a slow engine with many sessions to list.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_TAKEOVER_TIMEOUT: Duration = Duration::from_mins(5);

/// Runs an agent until `shutdown` is cancelled (returns `Ok`) or a fatal error occurs.
pub async fn run(
    options: Options,
    runtime: Arc<dyn Runtime>,
    shutdown: CancellationToken,
) -> Result<(), Error> {
    let ended = CancellationToken::new();
    let _renewals = ended.clone().drop_guard();
    let mut service = AgentService::start(options, runtime, ended).await?;
    let result = service.serve(&shutdown).await;
    // A superseded replica or a standby must not stop the leader's sessions.
    let stops_sessions = service.options.stop_sessions_on_exit
        && result.is_ok()
        && (service.controller.leads() || !service.controller.is_replica());
    // A superseded replica must not release the lease.
    if result.is_ok() {
        service.release().await;
    }
    service.end().await;
    if stops_sessions {
        service.stop_sessions().await;
    }
    if let Err(Error::Deleted { last_token }) = result {
        let token = service.controller.highest_token();
        shutdown::after_deletion(&*service.runtime, token, last_token, &shutdown).await?;
    }
    result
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
    controller: Controller,
    lease_check: LeaseCheck,
    streams: SessionStreams,
    health: HealthChecks,
    findings: mpsc::Receiver<Report>,
    disk_events: mpsc::Receiver<DiskEvent>,
    checked: mpsc::Receiver<Checked>,
    software: SoftwareCheck,
    folder_ids: FolderIdCheck,
    /// Sessions with an outcome or an event since the last check. The list of the next check may be older than that.
    changed_since_check: BTreeSet<SessionName>,
    self_check_requests: Arc<Notify>,
    events: BoxStream<'static, RuntimeEvent>,
    /// Deadline for running commands, set when the agent starts to shut down.
    shutdown_deadline: Option<Instant>,
    /// URL of the node that the agent is connected to, or tries next.
    server: String,
    members: watch::Sender<regent_client::Announcement>,
    registered: bool,
    /// Cluster id that the runtime uses to find its sessions, once it is known.
    cluster: Option<ClusterId>,
    has_led: bool,
    takeover_timeout: Duration,
    auth_failures: u32,
    backoff: Backoff,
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
    async fn serve(&mut self, shutdown: &CancellationToken) -> Result<(), Error> {
        self.attempt = Some(self.connect_after(Duration::ZERO));
        let machine_shutdown = self.options.machine_shutdown.clone();
        let mut is_announced = false;
        loop {
            // Tokio's timers stop during suspend, but the controller's clock does not. Timers may therefore fire
            // late after a resume. Each check reads the clock again.
            let tick = self.controller.next_tick().map(|at| {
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
                    self.controller.prepare_shutdown();
                }
                () = or_pending(self.shutdown_deadline.map(tokio::time::sleep_until)) => return Ok(()),
                () = or_pending(tick) => {
                    self.controller.tick(boot_ms());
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
                    DiskEvent::Space(space) => self.controller.set_disk(space),
                    DiskEvent::HomeSize(size) => self.controller.home_measured(boot_ms(), size),
                },
                Some(checked) = self.checked.recv() => self.handle_check(checked),
                Some(missing) = self.software.missing.recv() => self.controller.set_missing(missing),
                Some(ids) = self.folder_ids.results.recv() => self.controller.set_folder_ids(ids),
            }
            self.run_effects().await?;
            // A replica keeps its lease until its running commands are reported, so that the next leader
            // continues from there. Without replicas, the next start reports them.
            if self.shutdown_deadline.is_some()
                && (self.controller.is_idle() || !self.controller.is_replica())
            {
                return Ok(());
            }
        }
    }

    /// Stops the sessions of this machine in the background, and then the agent.
    fn stop_with_machine(&mut self, exit: CancellationToken) {
        if !self.runtime.is_local() {
            return exit.cancel();
        }
        self.controller.announce_machine_shutdown();
        // Cancel the running commands, because the stops would make them fail. Without an outcome, they are delivered again
        // after the boot.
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
        self.controller.prepare_shutdown();
        self.controller.release(boot_ms());
        if let Err(error) = self.run_effects().await {
            tracing::warn!(%error, "failed to release lease; it will expire after its TTL");
        }
    }

    /// Closes the connection, and waits for running commands to be recorded.
    async fn end(&mut self) {
        let shutdown_deadline = self
            .shutdown_deadline
            .unwrap_or_else(|| Instant::now() + SHUTDOWN_TIMEOUT);
        self.attempt = None;
        self.health.adopt(&[]);
        self.controller.disconnected();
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
    }

    /// Stops all sessions, and closes the runtime.
    async fn stop_sessions(&mut self) {
        let stop = shutdown::stop_sessions(&*self.runtime, self.controller.highest_token());
        if tokio::time::timeout(shutdown::STOP_SESSIONS_TIMEOUT, stop)
            .await
            .is_err()
        {
            tracing::warn!("timed out stopping sessions; some are still running");
        }
        // Wait for calls that could still create a container. An agent that keeps its sessions finds those at its next start.
        let close = self.runtime.close();
        if tokio::time::timeout(shutdown::CLOSE_TIMEOUT, close)
            .await
            .is_err()
        {
            tracing::warn!("timed out waiting for the runtime; a container may be left");
        }
    }

    /// Runs a background task. Boxes it, so that tokio's code for a task is compiled only once.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task.boxed());
    }
}

/// Waits for the future, or forever if there is none.
async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
