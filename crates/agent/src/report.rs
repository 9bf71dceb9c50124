//! Converts outcomes, exits and session lists to frames for the control plane.
//!
//! The session decides whether and when to send them.

use regent_types::SessionName;
use regent_types::frame::{AgentFrame, Complete, FailedFrame, Progress, RunningSession, StatusFrame};
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::action;
use crate::journal::{Outcome, RunKey};
use crate::logs::LAST_OUTPUT;
use regent_runtime::{Exit, Generation, Observed, ObservedState};

/// Returns the frame that reports the outcome of a run.
pub(crate) fn outcome(key: RunKey, outcome: Outcome) -> AgentFrame {
    match outcome {
        Outcome::Completed { result } => AgentFrame::Complete(Complete {
            command_id: key.command,
            run: Some(key.run),
            result,
        }),
        Outcome::Failed { error, retryable } => AgentFrame::Failed(FailedFrame {
            command_id: key.command,
            run: Some(key.run),
            error,
            retryable,
        }),
    }
}

/// Returns the frame that reports the exit of a session's program.
pub(crate) fn exit(
    session_id: SessionName,
    generation: Generation,
    exit: Exit,
    last_output: Option<String>,
) -> AgentFrame {
    AgentFrame::Status(StatusFrame {
        session_id,
        state: state_after(exit).as_str().to_owned(),
        reason: exit.to_string(),
        generation: Some(generation),
        url: None,
        metadata: last_output.map_or(Value::Null, |output| json!({ LAST_OUTPUT: output })),
    })
}

/// Returns the frame that reports a change of a running session.
pub(crate) fn changed(one: Observed, reason: String) -> AgentFrame {
    let reported = session(&one);
    let metadata = action::result_of(&one)["metadata"].take();
    AgentFrame::Status(StatusFrame {
        session_id: one.session,
        state: reported.state.as_str().to_owned(),
        reason,
        generation: Some(one.generation),
        url: one.url,
        metadata,
    })
}

/// Returns the frame that reports the progress of a run.
pub(crate) fn progress(key: RunKey, message: String, percent: Option<u32>) -> AgentFrame {
    AgentFrame::Progress(Progress {
        command_id: key.command,
        message,
        percent: percent.map(f64::from),
    })
}

/// Returns the entry of a session in `hello`.
pub(crate) fn session(one: &Observed) -> RunningSession {
    let (state, reason) = match one.state {
        ObservedState::Running => (SessionState::Running, String::new()),
        ObservedState::Hibernated => (SessionState::Hibernated, String::new()),
        ObservedState::Exited(exit) => (state_after(exit), exit.to_string()),
    };
    RunningSession {
        session_id: one.session.clone(),
        state,
        generation: one.generation,
        token: one.token,
        reason,
        url: one.url.clone(),
        last_output: None,
    }
}

/// Returns the state of a session after an exit.
fn state_after(exit: Exit) -> SessionState {
    match exit {
        Exit::Code(0) => SessionState::Terminated,
        Exit::Code(_) | Exit::Signal(_) | Exit::OutOfMemory | Exit::Removed | Exit::Unknown => {
            SessionState::Failed
        }
    }
}
