//! Watches the agent's Deployments and pods. Wakes waiting actions, reports exits and problems, and stores the outcome
//! of sessions that no action waits for.
//!
//! An interrupted watch is restarted with exponential backoff, and lists all objects first if it missed changes. The
//! monitor derives exits and problems from the current state, so it needs no information about the interruption. Only a
//! process that has acted under a fencing token writes, and only with that token; a standby replica just reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use regent_runtime::{Exit, RuntimeError, RuntimeEvent, SessionRef, StartId};
use regent_types::SessionName;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::api::WATCH_SECONDS;
use crate::backend::Backend;
use crate::monitor::{Finding, SessionMonitor};
use crate::names::label;
use crate::stop::MIN_GRACE_PERIOD;

/// Interval of reviewing all sessions. Detects problems that last, and retries failed writes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Watches until `stopped` is cancelled.
pub(crate) async fn run(backend: Arc<Backend>, stopped: CancellationToken) {
    let Ok(scope) = backend.scope() else { return };
    let config = watcher::Config::default()
        .labels(&format!("{},{}", scope.selector(), label::SESSION))
        .timeout(WATCH_SECONDS);
    let (deployments, pods) = (backend.client.deployments(), backend.client.pods());
    let mut monitor = SessionMonitor::new(deployments.resource, pods.resource);
    let mut deployments = watcher(deployments.api, config.clone()).default_backoff().boxed();
    let mut pods = watcher(pods.api, config).default_backoff().boxed();
    let mut review = interval(REVIEW_INTERVAL);
    review.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut writes = FuturesUnordered::new();
    // Sessions with a write in progress. There is at most one per session, which bounds `writes`.
    let mut writing = BTreeSet::new();
    loop {
        let changed = tokio::select! {
            () = stopped.cancelled() => return,
            Some(event) = deployments.next() => {
                let event = log_interruption(event);
                let Some(session) = event.and_then(|event| monitor.apply_deployment(&event)) else { continue };
                Some(session)
            }
            Some(event) = pods.next() => {
                let event = log_interruption(event);
                let Some(session) = event.and_then(|event| monitor.apply_pod(&event)) else { continue };
                Some(session)
            }
            Some(session) = writes.next() => {
                writing.remove(&session);
                continue;
            }
            _ = review.tick() => None,
        };
        if let Some(session) = &changed {
            backend.notify_change(session);
        }
        let is_started_here = |session: &SessionName, start_id| backend.is_started_here(session, start_id);
        let namespace = &backend.client.namespace;
        for finding in monitor.review(changed.as_ref(), Instant::now(), namespace, is_started_here) {
            let to_record = match finding {
                Finding::RecordExit(session, start_id) | Finding::RecordRunning(session, start_id) => {
                    Some((session, start_id))
                }
                Finding::Report(event) => {
                    let exited = exited_session(&event);
                    backend.report(event);
                    exited
                }
            };
            if let Some((session, start_id)) = to_record
                && let Some(token) = backend.watch_token()
                && writing.insert(session.clone())
            {
                let session = SessionRef {
                    session,
                    start_id,
                    token,
                };
                writes.push(record_outcome(&backend, session));
            }
        }
    }
}

/// Returns the session whose exit an event reports, unless its Deployment was removed.
fn exited_session(event: &RuntimeEvent) -> Option<(SessionName, StartId)> {
    match event {
        RuntimeEvent::Exited {
            session,
            start_id,
            exit,
            ..
        } => {
            tracing::info!(%session, start = %start_id, %exit, "session ended");
            (*exit != Exit::Removed).then(|| (session.clone(), *start_id))
        }
        RuntimeEvent::Changed { .. }
        | RuntimeEvent::Progress { .. }
        | RuntimeEvent::Lagged
        | RuntimeEvent::Restarted { .. } => None,
    }
}

/// Returns the event, or logs the error. The watcher itself reconnects.
fn log_interruption<K>(event: Result<Event<K>, watcher::Error>) -> Option<Event<K>> {
    event
        .inspect_err(|error| tracing::warn!(%error, "watch interrupted; reconnecting"))
        .ok()
}

/// Stores that a session exited or runs. After an exit, also ends a container that Kubernetes has already restarted.
/// Returns the session's name.
async fn record_outcome(backend: &Backend, session: SessionRef) -> SessionName {
    let recorded = backend.record_exit(&session.session, session.start_id, session.token);
    let result = match recorded.await {
        Ok(true) => backend.wait_until_pods_finished(&session, MIN_GRACE_PERIOD).await,
        Ok(false) => backend.mark_started_if_running(&session).await,
        Err(error) => Err(error),
    };
    let session = session.session;
    match result {
        Ok(()) => {}
        // Another replica is the leader now and stores the outcome.
        Err(RuntimeError::Fence(error)) => {
            tracing::debug!(%session, %error, "another leader took over; leaving the session to it");
        }
        Err(error) => {
            tracing::warn!(%session, %error, "failed to store the session's state or to end its pod; retrying");
        }
    }
    session
}
