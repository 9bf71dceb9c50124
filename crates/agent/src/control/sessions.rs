//! Reports exits, readiness and other changes of sessions, and decides when the agent may halt or remove a session.

use regent_runtime::{Exit, Observed, ObservedState, SessionRef, StartId};
use regent_types::SessionName;
use regent_types::frame::AgentFrame;

use super::effect::Effect;
use super::inventory::HaltCause;
use super::leadership::Leadership;
use super::{Controller, Shutdown, report};
use crate::clock::Millis;

impl Controller {
    /// Handles the exit of a session's program.
    pub fn exited(
        &mut self,
        now: Millis,
        session: &SessionName,
        start_id: StartId,
        exit: Exit,
        last_output: Option<String>,
    ) {
        // A program that ends with the machine has not failed. After the boot it counts as missing, and starts again.
        if self.shutdown == Some(Shutdown::Machine) {
            return;
        }
        let track_exit = self.tracks_exits();
        self.inventory
            .record_exit(session, start_id, exit, last_output, track_exit);
        if self.may_act(now) {
            self.report_exits(now);
            self.start_queued(now);
        }
    }

    /// Adds details to the report of an exit. Call it before [`Controller::exited`].
    pub fn explain_exit(&mut self, session: &SessionName, start_id: StartId, exit: Exit, details: String) {
        if self.tracks_exits() {
            let cause = HaltCause {
                start_id,
                exit,
                details,
            };
            self.inventory.halted.insert(session.clone(), cause);
        }
    }

    /// Reports the programs in a list that no command has started, so that the control plane stops them. A list can be out of
    /// date, so two must agree. Returns true if another list is needed.
    pub fn sessions_listed(&mut self, now: Millis, found: &[Observed]) -> bool {
        let may_act = self.may_act(now);
        let idle = found
            .iter()
            .filter(|observed| may_act && self.runs.running_for(&observed.session).is_none());
        for observed in self.inventory.confirm_unexpected(idle) {
            // A start that waits has no command between two runs. Only the control plane knows whether another one follows.
            if observed.state != ObservedState::Starting {
                tracing::warn!(session = %observed.session, start = %observed.start_id, "found an unexpected session; reporting it");
            }
            self.send(AgentFrame::Status(report::session(observed)));
        }
        !self.inventory.unexpected.is_empty()
    }

    /// Returns whether this or a newer start of the session has exited.
    pub fn has_exited(&self, session: &SessionName, start_id: StartId) -> bool {
        self.inventory.exited.has_exited(session, start_id)
    }

    /// Handles a session that must end with `exit`, as `details` explain. Returns it if the caller must halt it now. Its
    /// commands then wait until [`Controller::halt_finished`] is called.
    pub fn begin_halt(
        &mut self,
        now: Millis,
        session: SessionName,
        start_id: StartId,
        exit: Exit,
        details: String,
    ) -> Option<SessionRef> {
        let busy = self.runs.running_for(&session).is_some() || self.runs.halting.contains(&session);
        if busy || self.shutdown.is_some() || !self.may_act(now) || self.has_exited(&session, start_id) {
            return None;
        }
        self.runs.halting.insert(session.clone());
        self.inventory.halted.insert(
            session.clone(),
            HaltCause {
                start_id,
                exit,
                details,
            },
        );
        self.highest = self.highest.max(self.granted.unwrap_or_default());
        Some(SessionRef {
            session,
            start_id,
            token: self.highest,
        })
    }

    /// Starts the commands that waited for a halt. If it succeeded, call [`Controller::exited`] first.
    pub fn halt_finished(&mut self, now: Millis, session: &SessionRef) {
        self.runs.halting.remove(&session.session);
        if !self.has_exited(&session.session, session.start_id) {
            self.inventory.halted.remove(&session.session);
        }
        self.start_queued(now);
    }

    /// Reports a session as ready, unless it `waits_for` a condition. Returns false if this process must not report now.
    pub fn readiness(
        &mut self,
        now: Millis,
        session: SessionName,
        start_id: StartId,
        waits_for: Option<String>,
    ) -> bool {
        if self.may_act(now) {
            self.inventory.waits_for.insert(start_id, waits_for.clone());
            self.send(report::readiness(session, start_id, waits_for));
        }
        self.may_act(now)
    }

    /// Sets the reason of a running session.
    pub fn notice(&mut self, now: Millis, session: SessionName, start_id: StartId, reason: String) {
        if self.may_act(now) && self.inventory.is_live(&session, start_id) {
            self.send(report::notice(session, start_id, reason));
        }
    }

    /// Reports a change of a running session, such as a new URL.
    pub fn changed(&mut self, now: Millis, observed: Observed, reason: String) {
        if self.may_act(now) && self.inventory.is_live(&observed.session, observed.start_id) {
            self.send(report::changed(observed, reason));
        }
    }

    /// Reports a session that its backend has interrupted, or runs again. Returns true if that is new, so that the caller
    /// restarts the checks of the session.
    pub fn rescheduled(&mut self, now: Millis, observed: &Observed) -> bool {
        let is_busy = self.runs.running_for(&observed.session).is_some();
        if is_busy || !self.may_act(now) || !self.inventory.record_scheduling(observed) {
            return false;
        }
        self.send(report::rescheduled(observed));
        true
    }

    /// Returns whether this process must report exits. A standby does not: the leader reports them, and a
    /// takeover lists all sessions.
    pub(super) fn tracks_exits(&self) -> bool {
        self.leadership.as_ref().is_none_or(Leadership::has_token)
    }

    pub(super) fn report_exits(&mut self, now: Millis) {
        for report in self.inventory.exited.take_unreported(now) {
            self.send(AgentFrame::Status(self.inventory.with_cause(report)));
        }
    }

    pub(super) fn remove_exited(&mut self, now: Millis) {
        for (session, start_id) in self.inventory.exited.take_removable(now) {
            self.inventory.halted.remove(&session);
            let token = self.highest;
            self.effects.push_back(Effect::Remove(SessionRef {
                session,
                start_id,
                token,
            }));
        }
    }
}
