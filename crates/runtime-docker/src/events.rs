//! Follows the engine's event stream and reports exits and health changes of sessions.
//!
//! The engine keeps only its most recent events. After every interruption the containers are therefore compared with
//! the tracked ones, so that no exit is missed, however long the interruption lasted.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bollard::models::EventMessage;
use bollard::query_parameters::EventsOptionsBuilder;
use futures::TryStreamExt as _;
use regent_client::Backoff;
use regent_runtime::{RuntimeError, RuntimeEvent};
use regent_types::Time;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::backend::Backend;
use crate::exits::ExitCause;
use crate::names;

/// Upper bound of the first delay before reconnecting to the engine.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Upper bound of all later delays.
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Interval of comparing containers without an event. A connection over a network can be lost without an error.
const COMPARE_INTERVAL: Duration = Duration::from_secs(30);
/// Events that can wait for their handler. A stop of the engine causes one for each container.
const EVENT_QUEUE_CAPACITY: usize = 4096;
/// Container events that matter for sessions.
const ACTIONS: [&str; 5] = ["start", "die", "destroy", "oom", "health_status"];
/// Maximum length of a health check's output in a reason, in characters.
const HEALTH_OUTPUT_LENGTH: usize = 200;

/// Follows events until `stopped` is cancelled or the runtime is dropped.
pub(crate) async fn follow(backend: Weak<Backend>, stopped: CancellationToken) {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let mut was_unavailable = false;
    loop {
        let Some(shared) = backend.upgrade() else { return };
        tokio::select! {
            () = follow_stream(&shared, &mut was_unavailable, &mut backoff) => {}
            () = stopped.cancelled() => return,
        }
        drop(shared);
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = stopped.cancelled() => return,
        }
    }
}

/// Follows one event stream until it fails.
async fn follow_stream(backend: &Arc<Backend>, was_unavailable: &mut bool, backoff: &mut Backoff) {
    let filters = std::collections::HashMap::from([
        ("type".to_owned(), vec!["container".to_owned()]),
        ("event".to_owned(), ACTIONS.map(str::to_owned).to_vec()),
        (
            "label".to_owned(),
            vec![format!("{}={}", names::AGENT, backend.options.agent)],
        ),
    ]);
    // Request events from this moment on, by the engine's clock. This includes events that happen before the request.
    let Some(since) = engine_time(backend).await else {
        note_unavailable(was_unavailable);
        return;
    };
    let options = EventsOptionsBuilder::new()
        .since(&since)
        .filters(&filters)
        .build();
    let mut events = backend.docker.events(Some(options));
    let cause = if *was_unavailable {
        ExitCause::EngineRestart
    } else {
        ExitCause::Program
    };
    if let Err(error) = backend.report_missed_exits(cause).await {
        tracing::warn!(%error, "failed to check for missed exits; retrying");
        return;
    }
    if std::mem::take(was_unavailable) {
        tracing::info!("the Docker engine responds again");
    }
    backoff.reset();

    // The end of the stream cancels the handling of its events. With systemd's socket, a call to a stopping engine does not fail,
    // but waits for the next engine. The containers that the stop has ended would then count as programs that exited.
    let (sender, queued) = mpsc::channel(EVENT_QUEUE_CAPACITY);
    let read = async {
        while let Some(event) = events.try_next().await? {
            // Fails after an error of the handler, when only the end of the stream matters.
            let _ = sender.send(event).await;
        }
        Ok::<(), bollard::errors::Error>(())
    };
    let handle = async {
        let error = handle_events(backend, queued).await;
        // The comparison after reconnecting finds whatever could not be read now.
        tracing::warn!(%error, "failed to read the state of a session; reconnecting");
        engine_time(backend).await.is_some()
    };
    let is_same_engine = tokio::select! {
        biased;
        // The engine may restart and respond again before the next call, so every interruption counts as a restart. A session
        // that exits during a mere connection loss is then started again instead of reported as ended. That is the smaller error.
        ended = read => {
            if let Err(error) = ended {
                tracing::warn!(%error, "event stream of the Docker engine failed; reconnecting");
            }
            false
        }
        responds = handle => responds,
    };
    if !is_same_engine {
        note_unavailable(was_unavailable);
    }
}

/// Handles events, and compares the containers regularly. Returns the first error.
async fn handle_events(backend: &Arc<Backend>, mut events: mpsc::Receiver<EventMessage>) -> RuntimeError {
    let mut compare = tokio::time::interval_at(Instant::now() + COMPARE_INTERVAL, COMPARE_INTERVAL);
    loop {
        let handled = tokio::select! {
            Some(event) = events.recv() => handle_event(backend, event).await,
            _ = compare.tick() => backend.report_missed_exits(ExitCause::Program).await,
        };
        if let Err(error) = handled {
            return error;
        }
    }
}

/// Returns the engine's time in the format of the events API: seconds with a fraction.
async fn engine_time(backend: &Backend) -> Option<String> {
    let info = backend.docker.info().await.ok()?;
    let time: Time = info.system_time?.parse().ok()?;
    Some(format!("{}.{:03}000000", time.0 / 1000, time.0 % 1000))
}

/// Logs the start of an interruption once.
fn note_unavailable(was_unavailable: &mut bool) {
    if !std::mem::replace(was_unavailable, true) {
        tracing::warn!("the Docker engine does not respond; checking sessions when it is back");
    }
}

async fn handle_event(backend: &Arc<Backend>, event: EventMessage) -> Result<(), RuntimeError> {
    let Some((id, labels)) = event.actor.and_then(|actor| Some((actor.id?, actor.attributes?))) else {
        return Ok(());
    };
    let Some(scope) = backend.scope() else {
        return Ok(());
    };
    let is_ours = labels.get(names::CLUSTER).map(String::as_str) == Some(scope.cluster.as_str());
    if !is_ours {
        return Ok(());
    }
    let Some(identity) = names::identity(&labels) else {
        return Ok(());
    };
    let action = event.action.unwrap_or_default();
    if let Some(health) = action.strip_prefix("health_status") {
        report_health(backend, &id, health.trim_start_matches([':', ' '])).await
    } else if action == "start" {
        tokio::spawn(backend.clone().filter_foreign_start(id));
        Ok(())
    } else if action == "oom" {
        // If the session exits because of this, a `die` event follows.
        let _ = backend.events.send(RuntimeEvent::OutOfMemory {
            session: identity.session,
            start_id: identity.start_id,
        });
        Ok(())
    } else {
        if action == "destroy" {
            backend.relays.lock().remove(&id);
        }
        backend.report_exit_of(&id, &identity).await
    }
}

/// Reports a changed health status together with the output of the last health check.
async fn report_health(backend: &Backend, id: &str, health: &str) -> Result<(), RuntimeError> {
    let Some(scope) = backend.scope() else {
        return Ok(());
    };
    if let Some(container) = backend.inspect(&scope, id).await? {
        let last = container
            .inspected
            .state
            .as_ref()
            .and_then(|state| state.health.as_ref())
            .and_then(|health| health.log.as_ref()?.last().cloned());
        let output = last.and_then(|check| check.output).unwrap_or_default();
        let reason = match output.trim() {
            "" => format!("health check reports {health}"),
            output => format!(
                "health check reports {health}: {}",
                output.chars().take(HEALTH_OUTPUT_LENGTH).collect::<String>()
            ),
        };
        let observed = Box::new(backend.observe(&container));
        let _ = backend.events.send(RuntimeEvent::Changed { observed, reason });
    }
    Ok(())
}
