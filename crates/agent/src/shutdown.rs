//! Stops all sessions when `regent dev` exits or the agent was deleted. Otherwise, sessions outlive the agent.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use regent_runtime::fence::FenceError;
use regent_runtime::{Observed, Runtime, RuntimeError, SessionRef};
use regent_types::FencingToken;
use tokio_util::sync::CancellationToken;

use crate::error_chain::error_chain;

/// Grace period of each session before it is killed.
const STOP_GRACE: Duration = Duration::from_secs(2);
/// Timeout of [`Runtime::close`].
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of stopping all sessions.
pub(crate) const STOP_SESSIONS_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of sessions stopped in parallel.
const MAX_PARALLEL_STOPS: usize = 64;
/// Number of failures after which a deleted agent gives up, and the interval between its attempts.
const MAX_FAILURES: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Stops all sessions of a runtime. Their homes stay.
pub async fn stop_sessions(runtime: &dyn Runtime, token: FencingToken) {
    let stopped = for_each_session(runtime, |found| async move {
        let session = reference(&found, token.max(found.token));
        runtime.stop(&session, STOP_GRACE).await
    });
    if let Err(error) = stopped.await {
        tracing::error!(
            error = error_chain(&error),
            "failed to stop all sessions; some may keep running"
        );
    }
}

/// Ends the programs of a deleted agent, because their replacements may run elsewhere. Keeps their logs and containers.
///
/// A standby may not know the token of the last leader, so this adopts the fence up to `last_token`. A higher token belongs to
/// a new agent with the same id, and its programs must go on.
pub(crate) async fn after_deletion(
    runtime: &dyn Runtime,
    mut token: FencingToken,
    last_token: FencingToken,
    shutdown: &CancellationToken,
) -> Result<(), RuntimeError> {
    let ending = async {
        let (mut passes, mut failures) = (0, 0);
        // Twice, because a cancelled start may be listed only after the first clean-up.
        while passes < 2 {
            let halts = for_each_session(runtime, move |found| async move {
                runtime.halt(&reference(&found, token), STOP_GRACE).await
            });
            // Concurrently, so that no start completes during a slow halt.
            let (cleaned, halted) = tokio::join!(runtime.clean_up(token), halts);
            match halted.and(cleaned) {
                Ok(()) => passes += 1,
                Err(RuntimeError::Fence(FenceError::Fenced { highest, .. })) if highest <= last_token => {
                    token = highest;
                }
                Err(error @ RuntimeError::Fence(FenceError::Fenced { .. })) => return Err(error),
                Err(error) if failures == MAX_FAILURES => return Err(error),
                Err(error) => {
                    tracing::warn!(
                        error = error_chain(&error),
                        "failed to end all programs; retrying"
                    );
                    failures += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = ending => ended,
        () = shutdown.cancelled().then(|()| tokio::time::sleep(STOP_SESSIONS_TIMEOUT)) => Err(RuntimeError::Io {
            what: "the agent was asked to exit".to_owned(),
            source: std::io::ErrorKind::Interrupted.into(),
        }),
    }
}

/// Runs an action for all sessions, also if it fails for some. Returns the first error.
async fn for_each_session<F: Future<Output = Result<(), RuntimeError>>>(
    runtime: &dyn Runtime,
    action: impl FnMut(Observed) -> F,
) -> Result<(), RuntimeError> {
    let actions = futures::stream::iter(runtime.list().await?).map(action);
    let results: Vec<_> = actions.buffer_unordered(MAX_PARALLEL_STOPS).collect().await;
    results.into_iter().collect()
}

fn reference(found: &Observed, token: FencingToken) -> SessionRef {
    SessionRef {
        session: found.session.clone(),
        start_id: found.start_id,
        token,
    }
}
