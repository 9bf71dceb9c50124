//! Hibernation: sessions give their room back, and get it again when they wake (decision 0055).
//!
//! | session | holds | wakes |
//! | --- | --- | --- |
//! | paused | its place, memory and GPUs | on its agent |
//! | stopped | nothing | on its agent, which has kept its container and log; or wherever its home can follow |
//! | stopped, without an agent | nothing | by a new start, preferably where its home is |
//!
//! `stopAfter`, a drain and a revert take a hibernated session from its agent with an ordinary stop. Its home then moves like one
//! without a session. An exclusive session always hibernates in that way, because only a stop proves its end.
//!
//! Invariant: a hibernated session starts only through quota and placement. A wake that finds no room leaves the session asleep, and
//! puts it into the fair queue. A program that was started outside of Regent counts again, whatever room there is.

pub(crate) mod requests;

use regent_types::CommandId;

use super::lifecycle;
use crate::core::commands;
use crate::record::{AfterStop, Isolation, Session, Sleep};
use crate::state::State;
use crate::txn::Txn;

/// Takes a hibernated session from its agent. A paused program first gets its grace period.
pub(super) fn leave_agent(txn: &mut Txn<'_>, session: &Session, command: CommandId, reason: &str) {
    let Some(agent) = session.agent.clone() else {
        return;
    };
    if session.state.sleep() == Some(Sleep::Paused) {
        lifecycle::moving(txn, session, agent, command, session.state.after_stop(), reason);
    } else {
        lifecycle::remove_stopped_program(txn, session);
        lifecycle::unassign(txn, session.clone(), reason);
    }
}

/// Returns the way in which its agent hibernates a session.
fn method(state: &State, session: &Session) -> Sleep {
    let agent = session.agent.as_ref().and_then(|id| state.agent(id));
    let wanted = session.manifest.needs.sleep;
    match agent {
        // Their pods cannot be frozen.
        Some(agent) if agent.runs_pods() || agent.is_streamspace() => Sleep::Stopped,
        Some(agent) if agent.capabilities.isolation == Some(Isolation::Container) => {
            wanted.unwrap_or(Sleep::Stopped)
        }
        Some(_) | None => wanted.unwrap_or(Sleep::Paused),
    }
}

/// Records that the agent of a session has hibernated it.
pub(super) fn confirm(txn: &mut Txn<'_>, session: Session, reason: &str) {
    let sleep = method(txn.state(), &session);
    match session.agent.clone() {
        // An operator has paused its container by hand.
        Some(agent) if session.options.is_exclusive() => {
            let command = commands::derived_id(txn);
            lifecycle::moving(txn, &session, agent, command, AfterStop::Sleep, reason)
        }
        Some(_) | None => lifecycle::hibernated(txn, session, sleep, reason),
    };
}
