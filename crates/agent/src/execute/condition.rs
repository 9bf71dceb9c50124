//! Conditions that keep a program from being ready, as the result of its start names them. `health` waits for them afterwards.

use std::time::Duration;

use regent_runtime::{Observed, ObservedState, Runtime};
use regent_types::stream::PortTarget;
use tokio::time::timeout;

/// Time for which a command waits for a connection before it completes.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) const PORT: &str = "the program to listen on its main port";
pub(crate) const CHECK: &str = "its health check";

/// Returns the first condition of a session that has just started, or `None` if it has none.
pub(crate) fn first_condition(started: &Observed) -> Option<&'static str> {
    if started.state != ObservedState::Running {
        return None;
    }
    if started.notes.has_port {
        return Some(PORT);
    }
    started.notes.health_check.is_some().then_some(CHECK)
}

/// Returns true if a session that has just started waits only for its port, and that is open.
pub(crate) async fn is_ready_at_once(runtime: &dyn Runtime, started: &Observed) -> bool {
    let connect = || {
        timeout(
            FIRST_TIMEOUT,
            runtime.open(&started.session, started.start_id, PortTarget(None)),
        )
    };
    first_condition(started) == Some(PORT)
        && started.notes.health_check.is_none()
        && matches!(connect().await, Ok(Ok(_)))
}
