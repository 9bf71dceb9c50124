//! Converts outcomes, exits and session lists to frames for the control plane.
//!
//! The controller decides whether and when to send them.

use regent_types::SessionName;
use regent_types::frame::{AgentFrame, Complete, FailedFrame, Progress, SessionReport};
use regent_types::session::SessionState;
use serde_json::Value;

use crate::execute::action;
use crate::execute::condition::first_condition;
use crate::execute::journal::{Outcome, RunKey};
use regent_runtime::{Exit, Observed, ObservedState, StartId};

/// Returns the frame that reports the outcome of a run.
pub(crate) fn outcome(key: RunKey, outcome: Outcome) -> AgentFrame {
    match outcome {
        Outcome::Completed { result } => AgentFrame::Complete(Complete {
            omitted: None,
            command_id: key.command,
            run: Some(key.run),
            result,
        }),
        Outcome::Failed {
            error,
            retryable,
            is_home_missing,
        } => AgentFrame::Failed(FailedFrame {
            command_id: key.command,
            run: Some(key.run),
            error,
            retryable,
            home_missing: is_home_missing,
            waiting: false,
            stopped: false,
        }),
        Outcome::Waiting { condition } => AgentFrame::Failed(FailedFrame {
            command_id: key.command,
            run: Some(key.run),
            error: condition,
            retryable: true,
            home_missing: false,
            waiting: true,
            stopped: false,
        }),
    }
}

/// Returns the report about the exit of a session's program.
pub(crate) fn exit(
    session_id: SessionName,
    start_id: StartId,
    exit: Exit,
    last_output: Option<String>,
) -> SessionReport {
    SessionReport {
        last_output,
        ..in_state(session_id, start_id, ObservedState::Exited(exit))
    }
}

/// Returns the frame that reports a change of a running session.
pub(crate) fn changed(observed: Observed, reason: String) -> AgentFrame {
    let report = session(&observed);
    let metadata = action::result_of(&observed)["metadata"].take();
    AgentFrame::Status(SessionReport {
        reason,
        metadata,
        session_id: observed.session,
        ..report
    })
}

/// Returns the frame that reports a session which its backend has interrupted, or runs again.
pub(crate) fn rescheduled(observed: &Observed) -> AgentFrame {
    let mut report = session(observed);
    report.metadata = action::result_of(observed)["metadata"].take();
    if let Some(condition) = first_condition(observed) {
        report.waits_for = Some(condition.to_owned());
    }
    report.ready = report.waits_for.is_none();
    AgentFrame::Status(report)
}

/// Returns the frame that reports a running session as ready, unless it `waits_for` a condition.
pub(crate) fn readiness(session_id: SessionName, start_id: StartId, waits_for: Option<String>) -> AgentFrame {
    AgentFrame::Status(SessionReport {
        ready: waits_for.is_none(),
        waits_for,
        ..in_state(session_id, start_id, ObservedState::Running)
    })
}

/// Returns the frame that sets the reason of a running session.
pub(crate) fn notice(session_id: SessionName, start_id: StartId, reason: String) -> AgentFrame {
    AgentFrame::Status(SessionReport {
        reason,
        ..in_state(session_id, start_id, ObservedState::Running)
    })
}

/// Returns the frame that reports the progress of a run.
pub(crate) fn progress(key: RunKey, message: String, percent: Option<u32>) -> AgentFrame {
    AgentFrame::Progress(Progress {
        command_id: key.command,
        run: Some(key.run),
        message,
        percent: percent.map(f64::from),
    })
}

/// Returns the entry of a session in `hello`.
pub(crate) fn session(observed: &Observed) -> SessionReport {
    SessionReport {
        home_id: Some(observed.notes.home),
        token: Some(observed.token),
        url: observed.url.clone(),
        waits_for: observed.scheduling.waits_for.clone(),
        ..in_state(observed.session.clone(), observed.start_id, observed.state)
    }
}

fn in_state(session_id: SessionName, start_id: StartId, state: ObservedState) -> SessionReport {
    let (state, exit) = match state {
        ObservedState::Starting => (SessionState::Starting, None),
        ObservedState::Running => (SessionState::Running, None),
        ObservedState::Hibernated => (SessionState::Hibernated, None),
        ObservedState::Exited(exit @ Exit::Code(0)) => (SessionState::Terminated, Some(exit)),
        ObservedState::Exited(exit) => (SessionState::Failed, Some(exit)),
    };
    SessionReport {
        session_id,
        state,
        start_id: Some(start_id),
        home_id: None,
        generation: None,
        token: None,
        reason: exit.map_or_default(|exit| exit.to_string()),
        url: None,
        metadata: Value::Null,
        exit,
        last_output: None,
        ready: false,
        waits_for: None,
    }
}
