//! Executes commands and records their outcomes.
//!
//! Each command runs in its own task, so a slow command never blocks the connection to the control plane.
//! [`Controller`](crate::control::Controller) decides which commands run, and in which order.
//!
//! Invariant: each command passes these steps in order: **lease check, fence, intent, lease check, action, outcome**.
//!
//! - The lease check passes only while the replica certainly holds the agent's lease. A replica whose process was
//!   suspended therefore starts nothing until its lease is renewed.
//! - The fence rejects commands of an older leader before anything is written.
//! - The intent is durable before the action starts, and the outcome is durable before it is reported.
//! - If the lease check or the fence prevents the action, no outcome is recorded, because the newer leader may be
//!   executing the same run and uses the same journal entry.
//!
//! Only starts require a recorded intent. Other actions continue if the journal cannot be written, so that
//! sessions can be stopped when the disk is full.

pub mod action;
pub(crate) mod condition;
mod exclusive;
pub mod journal;
pub mod lease_check;
pub mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_types::cidr::Cidr;
use regent_types::frame::{CommandFrame, MISSING_PROGRAMS};
use regent_types::template::Network;
use regent_types::{AgentId, FencingToken, HomeId};

use self::action::{Action, ActionKind, CommandScope, mark_ready, result_of};
use self::journal::{Intent, Journal, Outcome, RunKey};
use self::lease_check::{LeaseCheck, LeaseNotHeld};
use crate::assignment;
use crate::clock::unix_ms;
use crate::control::runs::key_of;
use crate::disk::{self, Disk};
use crate::error_chain::error_chain;
use crate::folders::{self, FolderWriters};
use crate::host_lease::HostLease;
use crate::logs::SessionLogs;
use crate::port_commands::RunningSession;
use crate::saves::SaveService;
use regent_runtime::fence::{Fence, FenceError};
use regent_runtime::saved_logs::SavedLogs;
use regent_runtime::{FULL_GRACE, Observed, Runtime, RuntimeError, SessionRef, StartSpec, run_blocking};

/// Maximum duration of an action, also if the control plane sets no deadline. Later commands for the session
/// wait for it, and an engine may never answer.
const MAX_ACTION_DURATION: Duration = Duration::from_mins(10);

/// Timeout for halting an unhealthy session. Commands for the session wait for it.
const HALT_TIMEOUT: Duration = Duration::from_mins(1);

/// Reason why a command was not started.
#[derive(Debug, thiserror::Error)]
pub enum ExecutorError {
    /// The replica does not hold the lease.
    #[error(transparent)]
    LeaseNotHeld(#[from] LeaseNotHeld),
    /// The fence rejected the token or is unusable.
    #[error(transparent)]
    Fence(#[from] FenceError),
    /// The journal is unusable.
    #[error("cannot read or write the journal")]
    Journal(#[source] std::io::Error),
}

/// Reason why a takeover failed.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The fence or the journal is unusable.
    #[error(transparent)]
    Records(#[from] ExecutorError),
    /// The runtime failed.
    #[error("failed to take over the runtime")]
    Runtime(#[from] RuntimeError),
}

/// Result of a takeover.
#[derive(Debug, Default)]
pub struct Takeover {
    /// All sessions of the runtime, listed after the fence was raised.
    pub found: Vec<Observed>,
    /// Recorded outcomes, oldest first.
    pub outcomes: Vec<(RunKey, Outcome)>,
}

/// Executes commands. Cheap to clone.
#[derive(Clone)]
pub struct Executor {
    agent: AgentId,
    runtime: Arc<dyn Runtime>,
    pub(crate) fence: Fence,
    journal: Journal,
    /// Keys of the runs that this process has begun. They were not interrupted, so recovery skips them.
    own_runs: Arc<Mutex<BTreeSet<RunKey>>>,
    pub(crate) disk: Arc<Disk>,
    lease_check: LeaseCheck,
    logs: SessionLogs,
    /// `None` if the runtime rejects exclusive sessions.
    pub(crate) host_lease: Option<HostLease>,
    /// `None` if the runtime cannot save homes.
    pub(crate) saves: Option<Arc<SaveService>>,
    /// Networks that are added to those of each template.
    pub(crate) allowed_networks: Arc<[Cidr]>,
    /// Sources of the shared folders, by name.
    pub(crate) folders: Arc<BTreeMap<String, String>>,
    pub(crate) writers: Arc<FolderWriters>,
}

/// Records found in the data folder.
#[derive(Debug, Default)]
pub struct Recovered {
    /// Highest fencing token seen.
    pub highest: FencingToken,
    /// Recorded outcomes, oldest first.
    pub outcomes: Vec<(RunKey, Outcome)>,
}

impl Executor {
    /// Opens the fence and the journal of a data folder.
    pub fn open(
        agent: AgentId,
        runtime: Arc<dyn Runtime>,
        data: &Path,
        lease_check: LeaseCheck,
    ) -> Result<Self, ExecutorError> {
        let fence = Fence::open(data)?;
        let journal = Journal::open(data).map_err(ExecutorError::Journal)?;
        Ok(Self {
            agent,
            disk: Arc::new(Disk::new(runtime.clone(), data)),
            folders: Arc::default(),
            writers: Arc::new(FolderWriters::new(runtime.clone())),
            logs: SessionLogs::new(runtime.clone(), SavedLogs::new(data)),
            runtime,
            fence,
            journal,
            own_runs: Arc::default(),
            lease_check,
            host_lease: None,
            saves: None,
            allowed_networks: Arc::default(),
        })
    }

    /// Returns the logs of the sessions.
    pub(crate) fn logs(&self) -> &SessionLogs {
        &self.logs
    }

    /// Returns the highest fencing token seen. Blocks.
    pub fn highest(&self) -> Result<FencingToken, ExecutorError> {
        Ok(self.fence.highest()?)
    }

    /// Makes this replica the leader of the data folder. Raises the fence before it reads the sessions and the
    /// journal, so that the previous leader starts no action in between. Only an action that passed the fence
    /// earlier can still change them.
    pub async fn take_over(&self, token: FencingToken) -> Result<Takeover, TakeoverError> {
        let fence = self.fence.clone();
        run_blocking(move || fence.admit(token))
            .await
            .map_err(ExecutorError::from)?;
        self.runtime.take_over(token).await?;
        let found = self.runtime.list().await?;
        let executor = self.clone();
        let (recovered, found) = run_blocking(move || (executor.recover(&found), found)).await;
        let outcomes = recovered?.outcomes;
        Ok(Takeover { found, outcomes })
    }

    /// Loads all recorded outcomes. Also records outcomes for interrupted actions that had completed. Blocks.
    pub fn recover(&self, found: &[Observed]) -> Result<Recovered, ExecutorError> {
        let loaded = self.journal.load(unix_ms()).map_err(ExecutorError::Journal)?;
        let mut outcomes = Vec::new();
        for entry in loaded.entries {
            let outcome = match entry.outcome {
                Some(outcome) => outcome,
                // The action still runs or has failed. Its session may be in the list while its rollback removes it.
                None if self.own_runs.lock().contains(&entry.key) => continue,
                None => match recovery::resolve(&entry.intent, found) {
                    Some(outcome) => {
                        tracing::info!(command = %entry.key.command, run = entry.key.run, action = entry.intent.action, "action had completed before the agent was interrupted");
                        let recorded = self.journal.finish(&entry.key, entry.intent, outcome.clone());
                        recorded.unwrap_or_else(|error| {
                            tracing::warn!(%error, "failed to record outcome; the next start will determine it again");
                            outcome
                        })
                    }
                    None => continue,
                },
            };
            outcomes.push((entry.key, outcome));
        }
        Ok(Recovered {
            highest: self.fence.highest()?,
            outcomes,
        })
    }

    /// Executes a command and returns its outcome. Returns the recorded outcome if the run already finished.
    pub async fn execute(&self, command: &CommandFrame) -> Outcome {
        let mut outcome = self.run(command).await;
        // Runtimes report a lack of space in many ways.
        if let Outcome::Failed {
            error,
            retryable: true,
            ..
        } = &mut outcome
            && ActionKind::from_name(&command.action) == Some(ActionKind::Start)
            && self.disk.clone().is_full().await
        {
            *error = format!("{} ({error})", disk::FULL);
        }
        outcome
    }

    async fn run(&self, command: &CommandFrame) -> Outcome {
        let key = key_of(command);
        let action = match Action::parse(&self.agent, command) {
            Ok(Action::Start(mut spec)) => {
                if spec.network == Network::Public {
                    spec.allowed_networks.extend(&*self.allowed_networks);
                }
                Action::Start(spec)
            }
            Ok(action) => action,
            Err(error) => {
                return Outcome::Failed {
                    error,
                    retryable: false,
                    is_home_missing: false,
                };
            }
        };

        let intent = Intent {
            session: match CommandScope::of(command) {
                CommandScope::Session(session) => Some(session),
                CommandScope::Agent => None,
            },
            start_id: action.start_id(),
            action: command.action.clone(),
            token: command.token,
            started_at_ms: unix_ms(),
        };
        let requires_intent = matches!(action, Action::Start(_));
        let may_use_ballast = match &action {
            // A program that has failed on a full disk would only fill it again, and leave its owner no room to clean up.
            Action::Start(spec) => !spec.is_automatic_restart,
            Action::Wake(_) => true,
            Action::Stop(..) | Action::RemoveHome(..) | Action::Hibernate(_) => false,
        };
        if may_use_ballast {
            self.disk.clone().make_room().await;
        }

        match self.begin(key.clone(), intent.clone(), requires_intent).await {
            Ok(None) => {}
            Ok(Some(outcome)) => return outcome,
            Err(ExecutorError::LeaseNotHeld(error)) => return lease_not_held(&error),
            Err(error) => {
                tracing::error!(%error, "failed to start command");
                let retryable = match &error {
                    ExecutorError::Fence(fence) => fence.is_retryable(),
                    ExecutorError::Journal(_) | ExecutorError::LeaseNotHeld(_) => true,
                };
                return Outcome::Failed {
                    error: error_chain(&error),
                    retryable,
                    is_home_missing: false,
                };
            }
        }

        self.open_shared_files(&action).await;

        // Checks again, because the steps above may have taken long.
        if let Err(error) = self.lease_check.check(command.token) {
            return lease_not_held(&error);
        }
        let within = command
            .deadline
            .map_or(MAX_ACTION_DURATION, Duration::from_millis)
            .min(MAX_ACTION_DURATION);
        let outcome = match tokio::time::timeout(within, self.act(&action, command)).await {
            Ok(Ok(result)) => Outcome::Completed { result },
            Ok(Err(RuntimeError::Waiting { condition })) => Outcome::Waiting { condition },
            // A replica with a data folder of its own learns only here that it was deposed. If it leads again, a recorded
            // failure would be its answer to the same command.
            Ok(Err(error @ RuntimeError::Fence(FenceError::Fenced { .. }))) => {
                return Outcome::Failed {
                    error: error_chain(&error),
                    retryable: true,
                    is_home_missing: false,
                };
            }
            Ok(Err(error)) => Outcome::Failed {
                retryable: error.is_retryable(),
                is_home_missing: matches!(error, RuntimeError::HomeNotFound { .. }),
                error: error_chain(&error),
            },
            Err(_) => Outcome::Failed {
                error: format!("{} timed out after {} ms", command.action, within.as_millis()),
                retryable: true,
                is_home_missing: false,
            },
        };
        self.finish(key, intent, outcome).await
    }

    /// Deletes the journal entry of a run in the background.
    pub fn forget(&self, key: RunKey) {
        self.own_runs.lock().remove(&key);
        let journal = self.journal.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = journal.forget(&key) {
                tracing::warn!(command = %key.command, %error, "failed to delete journal entry");
            }
        });
    }

    /// Removes the remains of a session that exited. Its home stays.
    pub async fn remove(&self, session: &SessionRef) {
        if self.lease_check.check(session.token).is_err() {
            tracing::debug!(session = %session.session, "not leading; the leader removes this exited session");
            return;
        }
        let stopped = async {
            self.runtime.stop(session, Duration::ZERO).await?;
            self.revoke_permits(session).await
        };
        match self
            .logs
            .save_during(&session.session, session.start_id, stopped)
            .await
        {
            Ok(()) => tracing::info!(session = %session.session, "removed remains of exited session"),
            Err(error) => {
                tracing::warn!(session = %session.session, error = error_chain(&error), "failed to remove remains of exited session");
            }
        }
    }

    /// Stops a session with its whole grace period, and keeps its log. Needs no lease, because the machine is about to end it.
    pub(crate) async fn stop_with_machine(&self, session: &SessionRef) -> Result<(), RuntimeError> {
        self.writers.finish(&session.session, FULL_GRACE).await;
        let stop = self.runtime.stop(session, FULL_GRACE);
        self.logs
            .save_during(&session.session, session.start_id, stop)
            .await
    }

    /// Like [`Executor::stop_with_machine`], but the runtime keeps the exit.
    pub(crate) async fn halt_with_machine(&self, session: &SessionRef) -> Result<(), RuntimeError> {
        self.writers.finish(&session.session, FULL_GRACE).await;
        self.keep_log(session, self.runtime.halt(session, FULL_GRACE))
            .await
    }

    /// Ends the program of a session that is unhealthy or too large. Needs no journal entry, because no command requested it.
    pub(crate) async fn halt(&self, session: &SessionRef, grace: Duration) -> Result<(), String> {
        self.writers.finish(&session.session, grace).await;
        let executor = self.clone();
        let token = session.token;
        run_blocking(move || executor.admit(token))
            .await
            .map_err(|error| error_chain(&error))?;
        let halt = self.keep_log(session, self.runtime.halt(session, grace));
        let halted = tokio::time::timeout(HALT_TIMEOUT, halt).await;
        let halted = halted.map_err(|error| error.to_string())?;
        halted.map_err(|error| error_chain(&error))
    }

    /// Fails unless this process certainly leads under this token. Blocks.
    fn admit(&self, token: FencingToken) -> Result<(), ExecutorError> {
        self.lease_check.check(token)?;
        self.fence.admit(token)?;
        Ok(self.lease_check.check(token)?)
    }

    /// Checks lease and fence, and records the intent. If the journal cannot be written, fails only if
    /// `requires_intent` is true. Returns the outcome if the run already finished.
    async fn begin(
        &self,
        key: RunKey,
        intent: Intent,
        requires_intent: bool,
    ) -> Result<Option<Outcome>, ExecutorError> {
        self.own_runs.lock().insert(key.clone());
        let fence = self.fence.clone();
        let journal = self.journal.clone();
        let lease_check = self.lease_check.clone();
        run_blocking(move || {
            lease_check.check(intent.token)?;
            fence.admit(intent.token)?;
            let before = match journal.begin(&key, intent) {
                Err(error) if !requires_intent => {
                    tracing::warn!(%error, "failed to record the intent; acting without it");
                    None
                }
                before => before.map_err(ExecutorError::Journal)?,
            };
            // An interrupted run is executed again. Actions of a runtime are idempotent.
            Ok(before.and_then(|entry| entry.outcome))
        })
        .await
    }

    async fn finish(&self, key: RunKey, intent: Intent, outcome: Outcome) -> Outcome {
        let fence = self.fence.clone();
        let journal = self.journal.clone();
        let reported = outcome.clone();
        let recorded = run_blocking(move || {
            let failed = matches!(outcome, Outcome::Failed { .. });
            // The first recorded outcome is final, so a failure must not take the place of the newer leader's
            // outcome. If the fence cannot be read, records it anyway.
            if failed && fence.highest().is_ok_and(|highest| highest > intent.token) {
                tracing::info!("a newer leader took over; not recording the failure");
                return Ok(outcome);
            }
            journal.finish(&key, intent, outcome)
        })
        .await;
        recorded.unwrap_or_else(|error| {
            // Report the outcome although it is not recorded. After a restart, `recover` determines it from the
            // runtime's sessions, or a redelivery executes the action again.
            tracing::error!(%error, "failed to record outcome");
            reported
        })
    }

    /// Lets a program that the action ends or pauses open its files in shared folders.
    async fn open_shared_files(&self, action: &Action) {
        match action {
            Action::Start(spec) => self.writers.finish(&spec.session, FULL_GRACE).await,
            Action::Stop(target, grace, _) => self.writers.finish(&target.session, *grace).await,
            Action::Hibernate(target) => self.writers.finish(&target.session, FULL_GRACE).await,
            Action::Wake(_) | Action::RemoveHome(..) => {}
        }
    }

    async fn act(&self, action: &Action, command: &CommandFrame) -> Result<serde_json::Value, RuntimeError> {
        match action {
            Action::Start(spec) => self.start(spec, command).await,
            Action::Stop(session, grace, home) => {
                let stop = self.runtime.stop(session, *grace);
                match self
                    .logs
                    .save_during(&session.session, session.start_id, stop)
                    .await
                {
                    // A later session has taken the name, and has removed this one.
                    Err(RuntimeError::StaleStart { have, .. })
                        if have.session != session.start_id.session => {}
                    stopped => stopped?,
                }
                self.revoke_permits(session).await?;
                if let Some(home) = home {
                    self.remove_home(*home, session.token).await?;
                }
                match action::measured_home_of(command) {
                    Some(home) => self.measure_or_remove(session, home).await,
                    None => Ok(serde_json::Value::Null),
                }
            }
            Action::RemoveHome(home, token) => {
                let removed = self.remove_home(*home, *token).await;
                removed.map(|()| serde_json::Value::Null)
            }
            Action::Hibernate(session) => {
                let hibernated = self.keep_log(session, self.runtime.hibernate(session)).await;
                hibernated.map(|observed| result_of_hibernation(&observed))
            }
            Action::Wake(session) => {
                if let Some(home) = action::home_of(command) {
                    self.check_home(session, home, false, command).await?;
                }
                Ok(self.result_of_start(&self.runtime.wake(session).await?).await)
            }
        }
    }

    /// Fails if a program must not run in a home. If that is missing or outdated, ends the program `current`, because the
    /// restore waits for its end.
    async fn check_home(
        &self,
        current: &SessionRef,
        home: HomeId,
        may_create: bool,
        command: &CommandFrame,
    ) -> Result<(), RuntimeError> {
        if let Some(assignment) = action::home_assignment_of(command) {
            assignment::admit(&*self.runtime, home, assignment).await?;
        }
        let Some(saves) = &self.saves else {
            return Ok(());
        };
        let origin = action::home_origin_of(command);
        let checked = saves.check_home(&current.session, home, may_create, origin).await;
        if matches!(checked, Err(RuntimeError::HomeNotFound { .. })) {
            let stop = self.runtime.stop(current, Duration::ZERO);
            self.logs
                .save_during(&current.session, current.start_id, stop)
                .await?;
        }
        checked
    }

    async fn start(
        &self,
        spec: &StartSpec,
        command: &CommandFrame,
    ) -> Result<serde_json::Value, RuntimeError> {
        // Upper bound of the ids of earlier starts of this session.
        let mut earlier = spec.start_id;
        earlier.revision.0 = earlier.revision.0.saturating_sub(1);
        let replaced = SessionRef {
            session: spec.session.clone(),
            start_id: earlier,
            token: spec.token,
        };
        self.check_home(&replaced, spec.home.id, spec.home.may_create, command)
            .await?;

        let mut spec = self.disk.with_tolerance(spec).await?;
        folders::set_sources(&mut spec, &self.folders)?;
        let spec = &spec;
        if let Some(exclusive) = spec.exclusive {
            self.permit_start(spec, exclusive.host_token).await?;
        }
        let start = self.runtime.start(spec);
        // A new session has no earlier log, and the one of another session was saved by its stop.
        let started = if spec.generation > 1 {
            self.logs.save_during(&spec.session, earlier, start).await
        } else {
            start.await
        };
        Ok(self.result_of_start(&started?).await)
    }

    async fn remove_home(&self, home: HomeId, token: FencingToken) -> Result<(), RuntimeError> {
        match &self.saves {
            Some(saves) => saves.remove_home(home, token).await?,
            None => self.runtime.remove_home(home, token).await?,
        }
        self.disk.check_now();
        Ok(())
    }

    /// Returns the result of a stop whose home goes to the trash. Deletes the home if it is certainly empty.
    async fn measure_or_remove(
        &self,
        session: &SessionRef,
        home: HomeId,
    ) -> Result<serde_json::Value, RuntimeError> {
        let Some(usage) = self.disk.measure_ended(session, home).await else {
            return Ok(serde_json::Value::Null);
        };
        // The only inode is that of the folder.
        let bytes = if usage.total.files == 1 {
            self.remove_home(home, session.token).await?;
            0
        } else {
            self.disk.check_now();
            usage.home_bytes.max(1)
        };
        Ok(serde_json::json!({ regent_types::frame::HOME_BYTES: bytes }))
    }

    async fn result_of_start(&self, started: &Observed) -> serde_json::Value {
        let mut result = result_of(started);
        if condition::is_ready_at_once(&*self.runtime, started).await {
            mark_ready(&mut result);
        }
        if !started.notes.port_programs.is_empty() {
            let session = RunningSession {
                runtime: &*self.runtime,
                name: &started.session,
                start_id: started.start_id,
            };
            result["metadata"][MISSING_PROGRAMS] = session
                .missing_programs(&started.notes.port_programs)
                .await
                .into();
        }
        result
    }

    /// Runs an action that ends the program but keeps the session. Saves the log if the runtime loses it then.
    async fn keep_log<T>(&self, session: &SessionRef, action: impl Future<Output = T>) -> T {
        if self.runtime.loses_log_in_hibernation() {
            self.logs
                .save_during(&session.session, session.start_id, action)
                .await
        } else {
            action.await
        }
    }
}

/// Omits the metadata if the previous one lists the missing programs, for which a sleeping session cannot look.
fn result_of_hibernation(hibernated: &Observed) -> serde_json::Value {
    let mut result = result_of(hibernated);
    if !hibernated.notes.port_programs.is_empty() {
        result["metadata"].take();
    }
    result
}

fn lease_not_held(error: &LeaseNotHeld) -> Outcome {
    Outcome::Failed {
        error: error.to_string(),
        retryable: true,
        is_home_missing: false,
    }
}
