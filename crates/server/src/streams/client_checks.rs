//! Checks the clients of sessions periodically: ends those without access, reports activity and wakes sessions.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use super::wake::wake;
use crate::app::AppState;
use crate::relay::clients::Checked;

/// Interval at which the access of all clients is checked again and their activity is reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Sessions in one activity report. Limits the size of its message.
const MAX_REPORTED: usize = 1_000;

/// Checks the clients periodically until `stop` is cancelled.
pub(crate) async fn run(app: AppState, stop: CancellationToken) {
    tokio::select! {
        () = check_periodically(&app) => {}
        () = stop.cancelled() => {}
    }
}

async fn check_periodically(app: &AppState) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        checks.tick().await;
        let Checked { active, visited } = app
            .stream_clients()
            .check(&app.node().view().state, app.node().cluster_now());
        for sessions in active.chunks(MAX_REPORTED) {
            if let Err(error) = app.leader().touch(sessions.to_vec()).await {
                tracing::debug!(%error, "failed to report session activity; continuing");
            }
        }
        let wakes = visited.iter().map(|(caller, session)| wake(app, caller, session));
        for result in join_all(wakes).await {
            if let Err(error) = result {
                tracing::debug!(error = ?error.problem(), "failed to wake a session; trying again at its next input");
            }
        }
    }
}
