//! Waits until the program of a session is ready: its main port accepts connections, and its health check has passed.
//!
//! Invariant: the wait has no timeout and ends no program. Only the health check does that, after its start period.

use std::time::Duration;

use regent_runtime::{Observed, ObservedState, Runtime};
use regent_types::stream::PortTarget;
use tokio::time::{Instant, timeout};

use super::probe::ProbeError;
use super::{Finding, Monitor};

/// Bounds of the interval between attempts. It is a twentieth of the time waited.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which a command waits for a connection before it completes.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

const PORT: &str = "the program to listen on its main port";
const CHECK: &str = "its health check";

/// Returns the first condition of a session that has just started, or `None` if it has none.
pub(crate) fn first_condition(started: &Observed) -> Option<&'static str> {
    let check = started.notes.health_check.as_ref().map(|_| CHECK);
    let condition = started.notes.has_port.then_some(PORT).or(check);
    condition.filter(|_| started.state == ObservedState::Running)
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

/// Repeats the checks until they pass or are cancelled. Reports the first failure of the health check, and the success.
pub(super) async fn wait(monitor: Monitor, mut needs_port: bool) {
    let (began, mut is_explained) = (Instant::now(), false);
    while monitor
        .sleep((began.elapsed() / 20).clamp(MIN_INTERVAL, MAX_INTERVAL))
        .await
    {
        if needs_port {
            match monitor.probe.connect(None).await {
                Ok(_) => needs_port = false,
                Err(ProbeError::Failed(_) | ProbeError::Inconclusive(_)) => continue,
                Err(ProbeError::Gone) => return,
            }
        }
        match monitor.probe.run().await {
            Ok(()) => return monitor.report(Finding::Ready).await,
            // Each report is a write to the replicated log.
            Err(ProbeError::Failed(error)) if !std::mem::replace(&mut is_explained, true) => {
                monitor
                    .report(Finding::WaitsFor(format!("{CHECK} ({error})")))
                    .await;
            }
            Err(ProbeError::Failed(_) | ProbeError::Inconclusive(_)) => {}
            Err(ProbeError::Gone) => return,
        }
    }
}
