//! Passes results of tasks, events of the runtime and findings of checks to the controller, and updates the health checks.

use std::time::Duration;

use regent_client::clock::boot_ms;
use regent_panics::contain;
use regent_runtime::{Exit, FULL_GRACE, Observed, ObservedState, RuntimeEvent, StartId};
use regent_types::frame::CommandFrame;
use regent_types::{SessionName, Time};

use super::{AgentService, MAX_TAKEOVER_TIMEOUT, TAKEOVER_TIMEOUT, TaskResult};
use crate::execute::Takeover;
use crate::execute::action::{Action, ActionKind, CommandScope, DISK, WAITS_FOR};
use crate::execute::journal::Outcome;
use crate::finding::{Finding, Report};
use crate::health::Readiness;
use crate::self_check::Checked;

/// Grace period of a session that takes too much disk space. It may go on writing for that long.
const DISK_GRACE: Duration = Duration::from_secs(2);

impl AgentService {
    pub(super) fn handle_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::Finished(command, outcome) => {
                if matches!(outcome, Outcome::Failed { .. })
                    && ActionKind::from_name(&command.action) == Some(ActionKind::Start)
                {
                    self.request_self_check();
                }
                if let CommandScope::Session(session) = CommandScope::of(&command) {
                    self.changed_since_check.insert(session);
                }
                self.update_health_check(&command, &outcome);
                self.controller.finished(boot_ms(), &command, outcome);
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
                self.controller.halt_finished(boot_ms(), &halted);
            }
            TaskResult::TookOver(token, Ok(Takeover { found, outcomes })) => {
                self.takeover_timeout = TAKEOVER_TIMEOUT;
                if token >= self.controller.highest_token() {
                    self.health.adopt(&found);
                }
                self.controller.taken_over(boot_ms(), token, &found, outcomes);
            }
            TaskResult::TookOver(token, Err(reason)) => {
                self.takeover_timeout = MAX_TAKEOVER_TIMEOUT.min(self.takeover_timeout * 2);
                self.controller.takeover_failed(boot_ms(), token, &reason);
            }
            TaskResult::Exited(session, start_id, exit, output) => {
                self.record_exit(&session, start_id, exit, output);
            }
            TaskResult::Homes(homes) => self.controller.homes_listed(boot_ms(), &homes),
            TaskResult::Listed(found) => {
                for observed in found {
                    match observed.state {
                        // The session was killed together with its runtime. Reconnecting reports it as
                        // missing, not as failed.
                        ObservedState::Exited(Exit::Unknown) => {
                            self.engine_restarted("sessions disappeared without an exit status");
                        }
                        ObservedState::Exited(exit) => self.exited(observed.session, observed.start_id, exit),
                        ObservedState::Starting | ObservedState::Running | ObservedState::Hibernated => {}
                    }
                }
            }
        }
    }

    /// Requests a thorough check of the machine, which also lists its sessions.
    fn request_self_check(&self) {
        self.self_check_requests.notify_one();
    }

    pub(super) fn handle_check(&mut self, checked: Checked) {
        let changed = std::mem::take(&mut self.changed_since_check);
        if let Ok(Some(found)) = &checked {
            if self.controller.sessions_listed(boot_ms(), found) {
                self.request_self_check();
            }
            // Makes up for events that arrived during a command, or without a connection.
            for observed in found
                .iter()
                .filter(|observed| !changed.contains(&observed.session))
            {
                self.rescheduled(observed);
            }
        }
        self.controller.set_problem(checked.err());
    }

    /// Suspends the checks of a session that its backend has interrupted. They begin with a new start period when it runs again.
    fn rescheduled(&mut self, observed: &Observed) {
        if !self.controller.rescheduled(boot_ms(), observed) {
            return;
        }
        match &observed.scheduling.waits_for {
            Some(condition) => {
                tracing::info!(session = %observed.session, condition, "session was interrupted; waiting");
                self.health.pause(&observed.session);
            }
            None => self.health.resume(&observed.session),
        }
    }

    pub(super) fn handle_runtime_event(&mut self, event: RuntimeEvent) {
        match event {
            RuntimeEvent::Exited {
                session,
                start_id,
                exit,
                details,
                token: _,
            } => {
                tracing::info!(%session, start = %start_id, %exit, details, "session exited");
                if let Some(details) = details {
                    self.controller.explain_exit(&session, start_id, exit, details);
                }
                self.exited(session, start_id, exit);
            }
            RuntimeEvent::Changed { observed, reason } => {
                tracing::info!(session = %observed.session, reason, "session changed");
                self.controller.changed(boot_ms(), *observed, reason);
            }
            RuntimeEvent::OutOfMemory { session, start_id } => {
                tracing::info!(%session, "a process of the session ran out of memory");
                // The time tells this kill from the previous one. Whole seconds limit the changes of the record.
                let now = Time(crate::clock::unix_ms() / 1000 * 1000);
                let reason = format!(
                    "at {now}, the session ran out of memory, and its largest program was ended; a larger size gives it more memory"
                );
                self.controller.notice(boot_ms(), session, start_id, reason);
            }
            RuntimeEvent::Rescheduled(observed) => {
                self.rescheduled(&observed);
                self.changed_since_check.insert(observed.session);
            }
            RuntimeEvent::Progress {
                session,
                message,
                percent,
            } => self.controller.progressed(boot_ms(), &session, message, percent),
            RuntimeEvent::Restarted { reason } => {
                tracing::warn!(reason, "runtime engine restarted");
                self.engine_restarted(&reason);
            }
            // The limit is not one of bytes, so one home is erased for each attempt of the start.
            RuntimeEvent::HomesAtLimit => self.controller.request_bytes(1),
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
        self.controller.engine_restarted(reason);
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
            let exit = executor.disk.cause_of_failure(&session, exit).await;
            let result = TaskResult::Exited(session, start_id, exit, output);
            // Fails only while the agent is exiting.
            let _ = result_sender.send(result).await;
        });
    }

    fn record_exit(&mut self, session: &SessionName, start_id: StartId, exit: Exit, output: Option<String>) {
        self.health.remove(session, start_id);
        self.controller.exited(boot_ms(), session, start_id, exit, output);
    }

    /// Starts, resumes or ends the health check of a session after a command.
    fn update_health_check(&mut self, command: &CommandFrame, outcome: &Outcome) {
        let CommandScope::Session(session) = CommandScope::of(command) else {
            return;
        };
        let result = match outcome {
            Outcome::Completed { result } => result,
            Outcome::Waiting { .. } => return,
            Outcome::Failed { .. } => return self.health.finished(&session, None, Readiness::Unknown),
        };

        let mut completed = Action::parse(&self.options.agent_id, command).ok();
        // The start may have determined another disk limit than the command has.
        if let Some(Action::Start(spec)) = &mut completed {
            spec.disk = serde_json::from_value(result[DISK].clone()).ok().or(spec.disk);
        }
        let readiness = if result[WAITS_FOR].is_null() {
            Readiness::Confirmed
        } else {
            Readiness::Unknown
        };
        self.health.finished(&session, completed.as_ref(), readiness);

        // The exit of the program may arrive before the outcome of its start.
        if let Some(Action::Start(spec)) = completed
            && self.controller.has_exited(&session, spec.start_id)
        {
            self.health.remove(&session, spec.start_id);
        }
    }

    pub(super) fn handle_finding(&mut self, report: Report) {
        let Report {
            session,
            start_id,
            finding,
            outdated,
        } = report;
        if outdated.is_cancelled() {
            return;
        }
        let waits_for = match finding {
            Finding::Unhealthy(error) => {
                return self.halt(session, start_id, Exit::Unhealthy, &error, FULL_GRACE);
            }
            Finding::OutOfDisk(why) => {
                return self.halt(session, start_id, Exit::OutOfDisk, &why, DISK_GRACE);
            }
            Finding::Notice(reason) => return self.controller.notice(boot_ms(), session, start_id, reason),
            Finding::WaitsFor(condition) => Some(condition),
            Finding::Ready => None,
        };
        let is_reported = self
            .controller
            .readiness(boot_ms(), session.clone(), start_id, waits_for);
        if !is_reported {
            // This process must not report now. Restart the checks, so that they repeat the finding later.
            self.health.resume(&session);
        }
    }

    /// Halts a session, unless this process must not act now.
    fn halt(&mut self, session: SessionName, start_id: StartId, exit: Exit, why: &str, grace: Duration) {
        let Some(target) = self
            .controller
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
}
