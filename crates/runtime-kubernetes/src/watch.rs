//! Watches the agent's StatefulSets and pods. Wakes waiting actions, reports exits and replaced pods, and stores the outcome
//! of sessions that no action waits for.
//!
//! An interrupted watch is restarted with exponential backoff, and lists all objects first if it missed changes. The
//! monitor derives exits and replaced pods from the current state, so it needs no information about the interruption. Only a
//! process that has acted under a fencing token writes, and only with that token; a standby replica just reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use regent_runtime::{Exit, ObservedState, RuntimeError, RuntimeEvent, SessionRef, StartId};
use regent_types::SessionName;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::api::{PAGE_SIZE, WATCH_SECONDS, drop_managed_fields};
use crate::backend::Backend;
use crate::monitor::{Finding, SessionMonitor};
use crate::names::label;
use crate::record::SessionPhase;
use crate::stop::MIN_GRACE_PERIOD;

/// Interval of reviewing all sessions. Detects stuck pods, and retries failed writes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Watches until `stopped` is cancelled.
pub(crate) async fn run(backend: Arc<Backend>, stopped: CancellationToken) {
    let Ok(scope) = backend.scope() else { return };
    let config = watcher::Config::default()
        .labels(&format!("{},{}", scope.selector(), label::SESSION))
        .page_size(PAGE_SIZE)
        .timeout(WATCH_SECONDS);
    let stateful_sets = backend.client.stateful_sets();
    let pods = backend.client.pods();
    let mut monitor = SessionMonitor::new(stateful_sets.resource, pods.resource);
    let mut stateful_sets = watcher(stateful_sets.api, config.clone())
        .modify(drop_managed_fields)
        .default_backoff()
        .boxed();
    let mut pods = watcher(pods.api, config)
        .modify(drop_managed_fields)
        .default_backoff()
        .boxed();
    let mut review = interval(REVIEW_INTERVAL);
    review.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut writes = FuturesUnordered::new();
    // Sessions with a write in progress. There is at most one per session, which bounds `writes`.
    let mut writing = BTreeSet::new();
    // Sessions that need a review, which begins when their previous one has ended.
    let mut due = BTreeMap::new();
    loop {
        let changed = tokio::select! {
            () = stopped.cancelled() => return,
            Some(event) = stateful_sets.next() => {
                let event = log_interruption(event);
                let Some(session) = event.and_then(|event| monitor.apply_stateful_set(&event)) else { continue };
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
        monitor.token = backend.watch_token();
        for finding in monitor.review(changed.as_ref(), Instant::now(), is_started_here) {
            match finding {
                Finding::Review(session, start_id) => {
                    due.insert(session, start_id);
                }
                Finding::Report(event) => {
                    due.extend(exited_session(&event));
                    backend.report(event);
                }
            }
        }

        let Some(token) = monitor.token else {
            due.clear();
            continue;
        };
        for (session, start_id) in std::mem::take(&mut due) {
            if writing.insert(session.clone()) {
                let disruption = monitor.disruption(&session);
                writes.push(review_session(
                    &backend,
                    SessionRef {
                        session,
                        start_id,
                        token,
                    },
                    disruption,
                ));
            } else {
                due.insert(session, start_id);
            }
        }
    }
}

/// Returns the session whose exit an event reports, unless its StatefulSet was removed.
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
        | RuntimeEvent::Rescheduled(_)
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

/// Brings the record of a session up to date. Returns the session's name.
async fn review_session(backend: &Backend, session: SessionRef, disruption: Option<String>) -> SessionName {
    let result = record_changes(backend, &session, disruption.as_deref()).await;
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

async fn record_changes(
    backend: &Backend,
    session: &SessionRef,
    disruption: Option<&str>,
) -> Result<(), RuntimeError> {
    backend.check_fence(session.token).await?;
    if backend
        .record_exit(&session.session, session.start_id, session.token)
        .await?
    {
        // Ends a container that the kubelet has already restarted.
        return backend.wait_until_pods_finished(session, MIN_GRACE_PERIOD).await;
    }
    let Some(workload) = backend.record_pod_change(session, disruption).await? else {
        return Ok(());
    };
    if workload.record.phase == SessionPhase::Started {
        backend.report(RuntimeEvent::Rescheduled(Box::new(
            workload.to_observed(&backend.client.namespace),
        )));
    } else if workload.state() == ObservedState::Running {
        // Completes a start or wake that was interrupted.
        backend.mark_started(session, &workload).await?;
    }
    Ok(())
}
