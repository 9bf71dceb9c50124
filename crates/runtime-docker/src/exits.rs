//! Reports session exits: those that the engine announces, and those found by comparing containers after missed events.
//!
//! An exit that an action causes on purpose is not reported, and no exit is reported twice (see
//! [`ExitTracker`](crate::exit_tracker::ExitTracker)).

use std::collections::BTreeSet;
use std::time::Duration;

use regent_runtime::{Exit, RuntimeError, RuntimeEvent};
use regent_types::SessionName;
use tokio::time::Instant;

use crate::backend::Backend;
use crate::containers::{ContainerPhase, SessionContainer};
use crate::exit_tracker::TrackedContainer;
use crate::names::{ContainerIdentity, Scope};

/// Time after an engine restart in which the engine may still end containers that it had left running.
const RESTART_CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Assumed cause of exits that no event has announced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitCause {
    /// The engine was available all the time, so the programs have ended by themselves.
    Program,
    /// The engine was unavailable, and may have ended the containers.
    EngineRestart,
}

/// Suppresses exit reports of one session while an action ends its container on purpose.
pub(crate) struct ExpectedExit<'a> {
    backend: &'a Backend,
    session: SessionName,
}

impl Drop for ExpectedExit<'_> {
    fn drop(&mut self) {
        self.backend.exits.lock().end_expecting_exit(&self.session);
    }
}

impl Backend {
    /// Suppresses exit reports of a session until the returned guard is dropped.
    pub(crate) fn expect_exit(&self, session: &SessionName) -> ExpectedExit<'_> {
        self.exits.lock().expect_exit(session);
        ExpectedExit {
            backend: self,
            session: session.clone(),
        }
    }

    /// Reports an exit that happened during a failed action. The engine event was suppressed at that time.
    pub(crate) async fn report_missed_exit(&self, session: &SessionName) {
        let unreported = self.exits.lock().unreported(session);
        if let Some(TrackedContainer { id, identity, .. }) = unreported
            && let Err(error) = self.report_exit_of(&id, &identity).await
        {
            tracing::warn!(%session, %error, "failed to check whether the session exited; checking again later");
        }
    }

    /// Reports the exit of a container if it has exited or was removed.
    pub(crate) async fn report_exit_of(
        &self,
        id: &str,
        identity: &ContainerIdentity,
    ) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        let exit = match self.inspect(&scope, id).await? {
            Some(container) => match container.phase() {
                ContainerPhase::Exited(_) if self.exits.lock().is_ended_by_restart(id, Instant::now()) => {
                    self.report_lost_with_engine(&[container]);
                    return Ok(());
                }
                ContainerPhase::Exited(exit) => exit,
                ContainerPhase::Removing => Exit::Removed,
                ContainerPhase::Created
                | ContainerPhase::Running
                | ContainerPhase::Paused
                | ContainerPhase::Hibernated => return Ok(()),
            },
            None => Exit::Removed,
        };
        if exit == Exit::Removed {
            return self.report_removal(&scope, id, identity).await;
        }
        self.report_exit(id, identity, exit);
        Ok(())
    }

    /// Reports the removal of a container, unless its session is hibernated: a wake creates the container again.
    async fn report_removal(
        &self,
        scope: &Scope,
        id: &str,
        identity: &ContainerIdentity,
    ) -> Result<(), RuntimeError> {
        if !self
            .is_marked_hibernated(scope, &identity.session, identity.start_id)
            .await?
        {
            self.report_exit(id, identity, Exit::Removed);
        }
        Ok(())
    }

    fn report_exit(&self, id: &str, identity: &ContainerIdentity, exit: Exit) {
        let ContainerIdentity {
            session,
            start_id,
            token,
        } = identity.clone();
        let is_discarded = self.exits.lock().is_discarded(id);
        if !self.exits.lock().record_exit(id, &session, exit) {
            return;
        }
        if is_discarded {
            // As after a restart of the engine, the control plane must treat the session as missing.
            let reason = format!("the Docker engine has stopped a failed start of session {session} late");
            let _ = self.events.send(RuntimeEvent::Restarted { reason });
            return;
        }
        tracing::info!(%session, start = %start_id, %exit, "session ended");
        // An error means that there is no subscriber. A later `list` returns the same exit.
        let _ = self.events.send(RuntimeEvent::Exited {
            session,
            start_id,
            token,
            exit,
            details: None,
        });
    }

    /// Reports sessions that ended because the engine stopped. The control plane treats them as missing and starts
    /// them again.
    fn report_lost_with_engine(&self, lost: &[SessionContainer]) {
        if lost.is_empty() {
            return;
        }
        let mut exits = self.exits.lock();
        for container in lost {
            exits.mark_lost_with_engine(container.run_id(), &container.identity.session);
        }
        drop(exits);
        let reason = format!("{} sessions ended because the Docker engine stopped", lost.len());
        // An error means that there is no subscriber. A later `list` returns the same state.
        let _ = self.events.send(RuntimeEvent::Restarted { reason });
    }

    /// Compares tracked containers with those at the engine and reports exits that no event announced.
    pub(crate) async fn report_missed_exits(&self, cause: ExitCause) -> Result<(), RuntimeError> {
        let Some(scope) = self.scope() else { return Ok(()) };
        let tracked = self.exits.lock().all_unreported();
        if tracked.is_empty() {
            return Ok(());
        }
        let containers = self.list_containers(&scope, None).await?;
        let mut lost = Vec::new();
        let mut running = BTreeSet::new();
        for TrackedContainer { id, identity, .. } in tracked {
            let container = containers.iter().find(|container| container.id == id);
            match container.map(|container| (container, container.phase())) {
                None | Some((_, ContainerPhase::Removing)) => {
                    self.report_removal(&scope, &id, &identity).await?;
                }
                Some((container, ContainerPhase::Exited(_))) if cause == ExitCause::EngineRestart => {
                    lost.push(container.clone());
                }
                Some((_, ContainerPhase::Exited(exit))) => self.report_exit(&id, &identity, exit),
                Some((
                    _,
                    ContainerPhase::Created
                    | ContainerPhase::Running
                    | ContainerPhase::Paused
                    | ContainerPhase::Hibernated,
                )) => {
                    running.insert(id);
                }
            }
        }
        if cause == ExitCause::EngineRestart {
            let deadline = Instant::now() + RESTART_CLEANUP_TIMEOUT;
            self.exits.lock().set_running_after_restart(deadline, running);
        }
        self.report_lost_with_engine(&lost);
        Ok(())
    }
}
