//! Watches the agent's ConfigMaps and pods. Wakes waiting actions, reports exits and interruptions, and stores the outcome
//! of sessions that no action waits for.
//!
//! An interrupted watch is restarted with exponential backoff, and lists all objects first if it missed changes. The
//! monitor derives exits from the current state, so it needs no information about the interruption. Only a
//! process that has acted under a fencing token writes, and only with that token; a standby replica just reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kube::api::DynamicObject;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{self, Event, watcher};
use regent_runtime::{FULL_GRACE, ObservedState, RuntimeError, RuntimeEvent, SessionRef, StartId};
use regent_types::SessionName;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::api::{PAGE_SIZE, WATCH_SECONDS, drop_managed_fields};
use crate::backend::Backend;
use crate::monitor::{Finding, SessionMonitor};
use crate::names::{key, label};
use crate::pods::{ContainerStatus, PodStatus};
use crate::record::{ExitRecord, SessionPhase};
use crate::workload::{SeenEviction, Workload, session_of};

/// Interval of reviewing all sessions. Detects stuck pods, and retries failed writes.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Watches until `stopped` is cancelled.
pub(crate) async fn run(backend: Arc<Backend>, stopped: CancellationToken) {
    let Ok(scope) = backend.scope() else { return };
    let config = watcher::Config::default()
        .labels(&format!("{},{}", scope.selector(), label::SESSION))
        .page_size(PAGE_SIZE)
        .timeout(WATCH_SECONDS);
    let config_maps = backend.client.config_maps();
    let pods = backend.client.pods();
    let mut monitor = SessionMonitor::new(config_maps.resource, pods.resource);
    let mut config_maps = watcher(config_maps.api, config.clone())
        .modify(|config_map| {
            drop_managed_fields(config_map);
            config_map.data["data"][key::POD].take();
        })
        .default_backoff()
        .boxed();
    let mut pods = watcher(pods.api, config)
        .modify(drop_managed_fields)
        .default_backoff()
        .boxed();
    let mut tick = interval(REVIEW_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut reviews = FuturesUnordered::new();
    // Sessions with a review in progress. There is at most one per session, which bounds `reviews`.
    let mut in_review = BTreeSet::new();
    // Sessions that need a review, which begins when their previous one has ended.
    let mut due = BTreeMap::new();
    loop {
        let changed = tokio::select! {
            () = stopped.cancelled() => return,
            Some(event) = config_maps.next() => {
                let event = log_interruption(event);
                let Some(session) = event.and_then(|event| monitor.apply_config_map(&event)) else { continue };
                Some(session)
            }
            Some(event) = pods.next() => {
                let Some(event) = log_interruption(event) else { continue };
                remember_eviction(&backend, &event);
                let Some(session) = monitor.apply_pod(&event) else { continue };
                Some(session)
            }
            Some(Reviewed { session, start_id, exit }) = reviews.next() => {
                in_review.remove(&session);
                if let Some(event) = exit.and_then(|exit| monitor.confirm_exit(&session, start_id, &exit)) {
                    backend.report(event);
                }
                continue;
            }
            _ = tick.tick() => {
                backend.evictions.lock().retain(|session, _| monitor.knows(session));
                None
            }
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
                Finding::Report(event) => backend.report(event),
            }
        }

        for (session, start_id) in std::mem::take(&mut due) {
            if in_review.insert(session.clone()) {
                reviews.push(review(&backend, session, start_id));
            } else {
                due.insert(session, start_id);
            }
        }
    }
}

/// Returns the event, or logs the error. The watcher itself reconnects.
fn log_interruption<K>(event: Result<Event<K>, watcher::Error>) -> Option<Event<K>> {
    event
        .inspect_err(|error| tracing::warn!(%error, "watch interrupted; reconnecting"))
        .ok()
}

/// Remembers why Kubernetes ends a pod. The pod shows that only until its program has exited.
fn remember_eviction(backend: &Backend, event: &Event<DynamicObject>) {
    let (Event::Apply(object) | Event::InitApply(object) | Event::Delete(object)) = event else {
        return;
    };
    let pod = PodStatus::read(object);
    let Some(session) = session_of(object) else {
        return;
    };
    let mut evictions = backend.evictions.lock();
    if let Some(reason) = pod.eviction {
        let seen = SeenEviction {
            pod_uid: pod.uid.clone(),
            reason,
            exit: None,
        };
        evictions.insert(session.clone(), seen);
    }
    if let Some(seen) = evictions.get_mut(&session).filter(|seen| seen.pod_uid == pod.uid)
        && let ContainerStatus::Exited(exit) = pod.container
    {
        seen.exit = Some(exit);
    }
}

/// Result of a review.
struct Reviewed {
    session: SessionName,
    start_id: StartId,
    /// Exit that was not stored before the review.
    exit: Option<ExitRecord>,
}

/// Reads a session again, reports its state, and brings its objects up to date if this process leads.
async fn review(backend: &Backend, session: SessionName, start_id: StartId) -> Reviewed {
    let mut reviewed = Reviewed {
        session: session.clone(),
        start_id,
        exit: None,
    };
    let workload = match backend.workload(&session).await {
        Ok(Some(workload)) if workload.record.start_id == start_id => workload,
        Ok(_) => return reviewed,
        Err(error) => {
            tracing::warn!(%session, %error, "failed to read a session; retrying");
            return reviewed;
        }
    };
    if workload.record.phase.has_pod() {
        reviewed.exit = workload.exit();
    }
    if workload.record.phase == SessionPhase::Started && reviewed.exit.is_none() {
        let observed = workload.to_observed(&backend.client.namespace);
        backend.report(RuntimeEvent::Rescheduled(Box::new(observed)));
    }

    let Some(token) = backend.watch_token() else {
        return reviewed;
    };
    let target = SessionRef {
        session: session.clone(),
        start_id,
        token,
    };
    match update_objects(backend, &target, &workload).await {
        Ok(()) => {}
        Err(RuntimeError::Fence(error)) => {
            tracing::debug!(%session, %error, "another leader took over; leaving the session to it");
        }
        Err(error) => {
            tracing::warn!(%session, %error, "failed to store the session's state or to end its pod; retrying");
        }
    }
    reviewed
}

async fn update_objects(
    backend: &Backend,
    session: &SessionRef,
    workload: &Workload,
) -> Result<(), RuntimeError> {
    backend.check_fence(session.token).await?;
    let phase = &workload.record.phase;
    if !phase.has_pod() {
        // Only the recorded pod: a wake creates the next one before it changes the phase.
        let leftover = Vec::from_iter(workload.recorded_pod().cloned());
        return backend.end_pods(session, &leftover, FULL_GRACE).await;
    }
    match workload.state() {
        ObservedState::Exited(_) => backend.record_exit(session).await,
        // Completes a start or wake that was interrupted.
        ObservedState::Running if *phase != SessionPhase::Started => {
            backend.mark_started(session, workload).await
        }
        ObservedState::Running | ObservedState::Starting | ObservedState::Hibernated => Ok(()),
    }
}
