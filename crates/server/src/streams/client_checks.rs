//! Checks the clients of sessions: ends the connections that cannot continue, and reports activity.

use std::time::Duration;

use regent_state::{AnyRecord, EventKind};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::app::AppState;
use crate::event_cursor::{EventCursor, NewEvents};

/// Interval at which the access of all clients is checked again and their activity is reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Sessions in one activity report. Limits the size of its message.
const MAX_REPORTED: usize = 1_000;

/// Checks the clients until `stop` is cancelled.
pub(crate) async fn run(app: AppState, stop: CancellationToken) {
    tokio::select! {
        () = check_periodically(&app) => {}
        () = follow_sessions(&app) => {}
        () = stop.cancelled() => {}
    }
}

async fn check_periodically(app: &AppState) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        checks.tick().await;
        let active = app
            .stream_clients()
            .check(&app.node().view().state, app.node().cluster_now());
        for sessions in active.chunks(MAX_REPORTED) {
            if let Err(error) = app.leader().touch(sessions.to_vec()).await {
                tracing::debug!(%error, "failed to report session activity; continuing");
            }
        }
    }
}

/// Ends connections as soon as their session starts to hibernate, so that clients learn the reason before a runtime kills
/// the program. The periodic check covers missed events.
async fn follow_sessions(app: &AppState) {
    let mut applied = app.node().applied();
    let mut cursor = EventCursor::at_end_of(&app.node().view().state);
    while applied.changed().await.is_ok() {
        let NewEvents::Events(events) = cursor.advance(&app.node().view().state) else {
            continue;
        };
        for (_, event) in events {
            if let (EventKind::SessionState, AnyRecord::Session(session)) = (event.kind, &event.record) {
                app.stream_clients().session_changed(session);
            }
        }
    }
}
