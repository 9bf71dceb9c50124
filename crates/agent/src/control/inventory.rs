//! Inventory of this agent's sessions: which are running or hibernated, and which have exited.
//!
//! Its sources are the runtime's session lists, exit events and command outcomes, which arrive in any order.
//! Invariant: after a tracked exit, an older list or outcome never marks the same generation as live again.

use std::collections::BTreeMap;

use regent_types::SessionName;
use regent_types::frame::{CommandFrame, SessionReport, SessionTarget, StopSession};
use regent_types::session::SessionState;
use serde::Deserialize as _;

use super::exited::ExitedSessions;
use super::report;
use crate::clock::Millis;
use crate::execute::action::ActionKind;
use crate::logs::LAST_OUTPUT;
use regent_runtime::{Exit, Generation, Observed, ObservedState};

/// Exit that is tracked for a session after a stop that keeps its files: SIGTERM.
const HALTED: Exit = Exit::Signal(15);

/// Sessions of this agent.
#[derive(Debug, Default)]
pub(crate) struct SessionInventory {
    /// Generations of running and hibernated sessions.
    live: BTreeMap<SessionName, Generation>,
    /// Exited sessions whose folders or containers still exist.
    pub(crate) exited: ExitedSessions,
    /// Sessions that are halted because of their health check, with the error of the last check. The runtime knows only
    /// how their programs reacted to the signal.
    pub(crate) unhealthy: BTreeMap<SessionName, (Generation, String)>,
}

impl SessionInventory {
    /// Returns the number of running and hibernated sessions.
    pub(crate) fn live_count(&self) -> usize {
        self.live.len()
    }

    /// Returns whether this generation of a session is running or hibernated.
    pub(crate) fn is_live(&self, session: &SessionName, generation: Generation) -> bool {
        self.live.get(session) == Some(&generation)
    }

    /// Replaces the inventory with `found`, a list of all sessions that may be older than the recorded exits.
    /// Returns the sessions to report in `hello`. `track_exit` is true if this process must report exits.
    pub(crate) fn replace(
        &mut self,
        now: Millis,
        found: &[Observed],
        track_exit: bool,
    ) -> Vec<SessionReport> {
        self.live.clear();
        let mut sessions = Vec::with_capacity(found.len());
        for one in found {
            if let ObservedState::Exited(exit) = one.state {
                let last_output = one.metadata.get(LAST_OUTPUT).cloned();
                self.record_exit(&one.session, one.generation, (exit, last_output), track_exit);
                self.exited.mark_reported(&one.session, now);
                // The session was killed together with its runtime, for example by a reboot. Omitting it from
                // `hello` makes the control plane start it again.
                if exit == Exit::Unknown {
                    continue;
                }
            } else if !self.exited.has_exited(&one.session, one.generation) {
                self.live.insert(one.session.clone(), one.generation);
                self.exited.forget(&one.session);
            }
            let mut session = report::session(one);
            session.last_output = self.exited.last_output(&one.session).cloned();
            sessions.push(self.with_health(session));
        }
        sessions
    }

    /// Replaces the exit in a report if the session was halted because of its health check.
    pub(crate) fn with_health(&self, mut report: SessionReport) -> SessionReport {
        if let Some((generation, error)) = self.unhealthy.get(&report.session_id)
            && report.generation == Some(*generation)
            && report.exit.is_some()
        {
            (report.state, report.exit) = (SessionState::Failed, Some(Exit::Unhealthy));
            report.reason = format!("{}: {error}", Exit::Unhealthy);
        }
        report
    }

    /// Records the exit of a session, with its last output.
    pub(crate) fn record_exit(
        &mut self,
        session: &SessionName,
        generation: Generation,
        (exit, last_output): (Exit, Option<String>),
        track_exit: bool,
    ) {
        // A restart has replaced this generation.
        if self.live.get(session).is_some_and(|&live| live > generation) {
            return;
        }
        self.live.remove(session);
        if track_exit {
            self.exited.record(session, generation, exit, last_output);
        }
    }

    /// Records a completed command.
    pub(crate) fn record_completed(&mut self, now: Millis, command: &CommandFrame) {
        let Ok(SessionTarget {
            session_id: session,
            generation,
        }) = SessionTarget::deserialize(&command.payload)
        else {
            return;
        };
        let keeps_files = || StopSession::deserialize(&command.payload).is_ok_and(|stop| stop.keep_files);
        match ActionKind::from_name(&command.action) {
            Some(ActionKind::Stop) if keeps_files() => {
                if let Some(&live) = self.live.get(&session).filter(|&&live| live <= generation) {
                    self.record_exit(&session, live, (HALTED, None), true);
                    // The outcome of the command is the report.
                    self.exited.mark_reported(&session, now);
                }
            }
            Some(ActionKind::Stop) => {
                self.unhealthy.remove(&session);
                self.live.remove(&session);
                self.exited.forget(&session);
            }
            // The exit of the program may have been recorded before the outcome of the command.
            Some(ActionKind::Start | ActionKind::Wake | ActionKind::Hibernate)
                if !self.exited.has_exited(&session, generation) =>
            {
                self.unhealthy.remove(&session);
                self.exited.forget(&session);
                self.live.insert(session, generation);
            }
            Some(ActionKind::Start | ActionKind::Wake | ActionKind::Hibernate) | None => {}
        }
    }

    /// Drops all tracked exits after this replica lost its leadership. The new leader reports them.
    pub(crate) fn stop_tracking_exits(&mut self) {
        self.exited = ExitedSessions::default();
        self.unhealthy.clear();
    }
}
