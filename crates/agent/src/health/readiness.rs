//! Waits until the program of a session is ready: its main port accepts connections, and its health check has passed.
//!
//! Invariant: the wait has no timeout and ends no program. Only the health check does that, after its start period.

use std::sync::atomic::Ordering;
use std::time::Duration;

use regent_types::agent::Isolation;
use tokio::time::Instant;

use super::Monitor;
use super::probe::ProbeError;
use crate::execute::condition::{CHECK, PORT};
use crate::finding::Finding;

/// Bounds of the interval between attempts. It is a twentieth of the time waited.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which the error of a closed port is reported. Most programs listen before that.
const PORT_ERROR_DELAY: Duration = Duration::from_secs(15);
/// Errors of one wait that are reported. Each is a write to the replicated log.
const MAX_ERRORS: usize = 4;

/// Repeats the checks until they pass or are cancelled. Reports changes of their error, and the success.
pub(super) async fn wait(monitor: Monitor, mut needs_port: bool) {
    let began = Instant::now();
    let mut reported = Vec::new();
    while monitor
        .sleep((began.elapsed() / 20).clamp(MIN_INTERVAL, MAX_INTERVAL))
        .await
    {
        let checks = async {
            if needs_port {
                monitor.probe.connect(None).await?;
                needs_port = false;
            }
            monitor.probe.run().await
        };
        let condition = match checks.await {
            Ok(()) => {
                monitor.has_passed.store(true, Ordering::Relaxed);
                return monitor.report(Finding::Ready).await;
            }
            Err(ProbeError::Failed(error)) if !needs_port => format!("{CHECK} ({error})"),
            Err(ProbeError::Failed(error)) if began.elapsed() >= PORT_ERROR_DELAY => {
                let is_assigned = monitor.probe.runtime.isolation() == Isolation::None;
                format!(
                    "{PORT}{} ({error})",
                    if is_assigned { ", which is $PORT" } else { "" }
                )
            }
            Err(ProbeError::Failed(_) | ProbeError::Inconclusive(_)) => continue,
            Err(ProbeError::Gone) => return,
        };
        if reported.len() < MAX_ERRORS && reported.last() != Some(&condition) {
            reported.push(condition.clone());
            monitor.report(Finding::WaitsFor(condition)).await;
        }
    }
}
