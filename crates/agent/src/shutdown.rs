//! Stops all sessions when `regent dev` exits or the agent was deleted. Otherwise, sessions outlive the agent.

use std::time::Duration;

use futures::StreamExt as _;
use regent_types::FencingToken;

use regent_runtime::{Runtime, SessionRef};

/// Grace period of each session before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Timeout of [`Runtime::close`].
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of stopping all sessions.
pub(crate) const STOP_SESSIONS_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of sessions stopped in parallel.
const MAX_PARALLEL_STOPS: usize = 64;

/// Stops all sessions of a runtime. Their homes stay.
pub async fn stop_sessions(runtime: &dyn Runtime, token: FencingToken) {
    end_programs(runtime, token, Remains::Delete).await;
}

/// Treatment of the log and the container of an ended program.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Remains {
    Keep,
    Delete,
}

/// Ends the programs of all sessions.
pub(crate) async fn end_programs(runtime: &dyn Runtime, token: FencingToken, remains: Remains) {
    let found = match runtime.list().await {
        Ok(found) => found,
        Err(error) => {
            tracing::error!(%error, "failed to list sessions; they keep running");
            return;
        }
    };
    futures::stream::iter(found)
        .for_each_concurrent(MAX_PARALLEL_STOPS, |one| async move {
            let session = SessionRef {
                token: token.max(one.token),
                session: one.session,
                start_id: one.start_id,
            };
            let ended = match remains {
                Remains::Keep => runtime.halt(&session, STOP_GRACE),
                Remains::Delete => runtime.stop(&session, STOP_GRACE),
            };
            if let Err(error) = ended.await {
                tracing::warn!(session = %session.session, %error, "failed to stop session");
            }
        })
        .await;
}
