//! Inventory of this agent's sessions: which are running or hibernated, and which have exited.
//!
//! Its sources are the runtime's session lists, exit events and command outcomes, which arrive in any order.
//! Invariant: after a tracked exit, an older list or outcome never marks the same start as live again.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::frame::{CommandFrame, SessionReport, SessionTarget};
use regent_types::session::SessionState;
use regent_types::{HomeId, SessionName};
use serde::Deserialize as _;

use super::exited::ExitedSessions;
use super::report;
use crate::clock::Millis;
use crate::execute::action::{ActionKind, home_of};
use crate::execute::condition::first_condition;
use crate::logs::LAST_OUTPUT;
use regent_runtime::{Exit, Observed, ObservedState, Scheduling, StartId};

/// A running or hibernated session.
#[derive(Debug)]
struct LiveSession {
    start_id: StartId,
    home: HomeId,
}

/// Reason why the agent halts a start.
#[derive(Debug)]
pub(crate) struct HaltCause {
    pub(crate) start_id: StartId,
    pub(crate) exit: Exit,
    pub(crate) details: String,
}

/// Sessions of this agent.
#[derive(Debug, Default)]
pub(crate) struct SessionInventory {
    live: BTreeMap<SessionName, LiveSession>,
    /// Exited sessions whose folders or containers still exist.
    pub(crate) exited: ExitedSessions,
    /// Sessions that the agent halts or their platform evicts, with the cause and its details. The exit status shows only how
    /// their programs reacted to the signal.
    pub(crate) halted: BTreeMap<SessionName, HaltCause>,
    /// Starts that the last list showed as live although they are not in `live`.
    pub(crate) unexpected: BTreeSet<StartId>,
    /// Last known condition of live starts, or `None` for those that are ready. The control plane may have lost that report.
    pub(crate) waits_for: BTreeMap<StartId, Option<String>>,
    /// Scheduling of live sessions as it was last reported. A missing entry means the default.
    scheduling: BTreeMap<SessionName, Scheduling>,
}

impl SessionInventory {
    /// Returns the number of running and hibernated sessions.
    pub(crate) fn live_count(&self) -> usize {
        self.live.len()
    }

    /// Returns whether this start of a session is running or hibernated.
    pub(crate) fn is_live(&self, session: &SessionName, start_id: StartId) -> bool {
        self.live
            .get(session)
            .is_some_and(|live| live.start_id == start_id)
    }

    /// Records the scheduling of a live session. Returns true if it has changed, which also ends the session's readiness.
    pub(crate) fn record_scheduling(&mut self, observed: &Observed) -> bool {
        let should_run = matches!(observed.state, ObservedState::Starting | ObservedState::Running);
        if !should_run || !self.is_live(&observed.session, observed.start_id) {
            return false;
        }
        let previous = self
            .scheduling
            .insert(observed.session.clone(), observed.scheduling.clone());
        if previous.unwrap_or_default() == observed.scheduling {
            return false;
        }
        self.waits_for.remove(&observed.start_id);
        true
    }

    /// Returns the unexpected sessions of a list that the previous one showed, too. Remembers the others.
    pub(crate) fn confirm_unexpected<'a>(
        &mut self,
        found: impl Iterator<Item = &'a Observed>,
    ) -> Vec<&'a Observed> {
        let unexpected = found.filter(|observed| {
            !matches!(observed.state, ObservedState::Exited(_))
                && !self.is_live(&observed.session, observed.start_id)
        });
        let (confirmed, new): (_, Vec<_>) =
            unexpected.partition(|observed| self.unexpected.contains(&observed.start_id));
        self.unexpected = new.iter().map(|observed| observed.start_id).collect();
        confirmed
    }

    /// Returns true if a session still uses the home which a command needs or deletes. The command does not wait for the session
    /// that it replaces or stops itself.
    pub(crate) fn is_blocked(&self, command: &CommandFrame) -> bool {
        let Some(home) = home_of(command) else {
            return false;
        };
        let target = SessionTarget::deserialize(&command.payload).ok();
        let is_ended = |name: &SessionName, start_id: StartId| {
            (target.as_ref()).is_some_and(|target| target.session_id == *name && target.start_id >= start_id)
        };
        let mut users = self.live.iter().filter(|(_, live)| live.home == home);
        users.any(|(name, live)| !is_ended(name, live.start_id))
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
        for observed in found {
            if let ObservedState::Exited(exit) = observed.state {
                let last_output = observed.metadata.get(LAST_OUTPUT).cloned();
                self.record_exit(
                    &observed.session,
                    observed.start_id,
                    exit,
                    last_output,
                    track_exit,
                );
                self.exited.mark_reported(&observed.session, now);
                // The session was killed together with its runtime, for example by a reboot. Omitting it from
                // `hello` makes the control plane start it again.
                if exit == Exit::Unknown {
                    continue;
                }
            } else if !self.exited.has_exited(&observed.session, observed.start_id) {
                self.live.insert(
                    observed.session.clone(),
                    LiveSession {
                        start_id: observed.start_id,
                        home: observed.notes.home,
                    },
                );
                self.exited.forget(&observed.session);
            }

            let mut session = report::session(observed);
            if let Some(first) = first_condition(observed) {
                session.waits_for = self
                    .waits_for
                    .get(&observed.start_id)
                    .cloned()
                    .unwrap_or_else(|| Some(first.to_owned()));
            }
            session.ready = observed.state == ObservedState::Running && session.waits_for.is_none();
            session.last_output = self.exited.last_output(&observed.session).cloned();
            sessions.push(self.with_cause(session));
        }

        let live: BTreeSet<_> = self.live.values().map(|live| live.start_id).collect();
        self.waits_for.retain(|start_id, _| live.contains(start_id));
        // `hello` has just reported these interruptions, so their end must be reported too. Other changes stay unrecorded
        // until the next list, which also restarts the checks of their sessions.
        self.scheduling
            .retain(|session, _| self.live.contains_key(session));
        for observed in found
            .iter()
            .filter(|observed| observed.state == ObservedState::Starting)
        {
            self.record_scheduling(observed);
        }
        sessions
    }

    /// Replaces the exit in a report if the agent has halted the session.
    pub(crate) fn with_cause(&self, mut report: SessionReport) -> SessionReport {
        if let Some(HaltCause {
            start_id,
            exit,
            details,
        }) = self.halted.get(&report.session_id)
            && report.start_id == Some(*start_id)
            && report.exit.is_some()
        {
            report.state = SessionState::Failed;
            report.exit = Some(*exit);
            report.reason = format!("{exit}: {details}");
        }
        report
    }

    /// Records the exit of a session, with its last output.
    pub(crate) fn record_exit(
        &mut self,
        session: &SessionName,
        start_id: StartId,
        exit: Exit,
        last_output: Option<String>,
        track_exit: bool,
    ) {
        // A restart has replaced this start.
        if self
            .live
            .get(session)
            .is_some_and(|live| live.start_id > start_id)
        {
            return;
        }
        self.live.remove(session);
        self.scheduling.remove(session);
        self.waits_for.remove(&start_id);
        if track_exit {
            self.exited.record(session, start_id, exit, last_output);
        }
    }

    /// Records a completed command, with the condition in its result.
    pub(crate) fn record_completed(&mut self, command: &CommandFrame, waits_for: Option<&str>) {
        let Ok(SessionTarget {
            session_id: session,
            start_id,
            ..
        }) = SessionTarget::deserialize(&command.payload)
        else {
            return;
        };
        if let Some(live) = self.live.get(&session).filter(|live| live.start_id <= start_id) {
            self.waits_for.remove(&live.start_id);
            self.scheduling.remove(&session);
        }
        match ActionKind::from_name(&command.action) {
            // A later session has the name.
            Some(ActionKind::Stop)
                if self
                    .live
                    .get(&session)
                    .is_some_and(|live| live.start_id > start_id) => {}
            Some(ActionKind::Stop) => {
                self.halted.remove(&session);
                self.live.remove(&session);
                self.exited.forget(&session);
            }
            // The exit of the program may have been recorded before the outcome of the command.
            Some(ActionKind::Start | ActionKind::Wake | ActionKind::Hibernate)
                if !self.exited.has_exited(&session, start_id) =>
            {
                self.halted.remove(&session);
                self.exited.forget(&session);
                self.waits_for.insert(start_id, waits_for.map(str::to_owned));
                let home = home_of(command).or(self.live.get(&session).map(|live| live.home));
                self.live.insert(
                    session,
                    LiveSession {
                        start_id,
                        home: home.unwrap_or_default(),
                    },
                );
            }
            Some(ActionKind::Start | ActionKind::Wake | ActionKind::Hibernate | ActionKind::RemoveHome)
            | None => {}
        }
    }

    /// Drops all tracked exits after this replica lost its leadership. The new leader reports them.
    pub(crate) fn stop_tracking_exits(&mut self) {
        self.exited = ExitedSessions::default();
        self.halted.clear();
        self.waits_for.clear();
    }
}
