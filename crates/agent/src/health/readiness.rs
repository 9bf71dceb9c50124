//! Waits until the program of a session is ready: its main port accepts connections, and its health check has passed.
//!
//! Invariant: the wait has no timeout and ends no program. Only the health check does that, after its start period.

use std::time::Duration;

use tokio::time::Instant;

use super::Monitor;
use super::probe::ProbeError;
use crate::execute::condition::CHECK;
use crate::finding::Finding;

/// Bounds of the interval between attempts. It is a twentieth of the time waited.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(3);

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
