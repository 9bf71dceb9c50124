//! Stops all sessions when `regent dev` exits or the agent was deleted. Otherwise, sessions outlive the agent.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use regent_runtime::fence::FenceError;
use regent_runtime::{Observed, Runtime, RuntimeError, SessionRef};
use regent_types::FencingToken;
use tokio_util::sync::CancellationToken;

use crate::error::Error;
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
    let stopped = async {
        let stop = |found: Observed| async move {
            runtime
                .stop(&reference(&found, token.max(found.token)), STOP_GRACE)
                .await
        };
        for_each(runtime.list().await?, stop).await
    };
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
) -> Result<(), Error> {
    let ending = async {
        let mut passes = 0;
        let mut failures = 0;
        // Twice, because a cancelled start may be listed only after the first clean-up.
        while passes < 2 {
            match sweep(runtime, token).await {
                Ok(()) => passes += 1,
                Err(RuntimeError::Fence(FenceError::Fenced { highest, .. })) if highest <= last_token => {
                    token = highest;
                }
                Err(RuntimeError::Fence(FenceError::Fenced { .. })) => return Err(Error::DeletedAndFenced),
                Err(error) if failures == MAX_FAILURES => return Err(Error::ProgramsLeft(error)),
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
        () = shutdown.cancelled().then(|()| tokio::time::sleep(STOP_SESSIONS_TIMEOUT)) => Err(Error::ProgramsLeft(RuntimeError::Io {
            what: "the agent was asked to exit".to_owned(),
            source: std::io::ErrorKind::Interrupted.into(),
        })),
    }
}

async fn sweep(runtime: &dyn Runtime, token: FencingToken) -> Result<(), RuntimeError> {
    let found = runtime.list().await?;
    // On Docker, an agent with another data folder shares the sessions, but not the fence.
    FenceError::check(token, found.iter().map(|session| session.token))?;
    let halt = |found| async move { runtime.halt(&reference(&found, token), STOP_GRACE).await };
    // Concurrently, so that no start completes during a slow halt.
    let (cleaned, halted) = tokio::join!(runtime.clean_up(token), for_each(found, halt));
    halted.and(cleaned)
}

/// Runs an action for all sessions, also if it fails for some. Returns the first error.
async fn for_each<F: Future<Output = Result<(), RuntimeError>>>(
    sessions: Vec<Observed>,
    action: impl FnMut(Observed) -> F,
) -> Result<(), RuntimeError> {
    let actions = futures::stream::iter(sessions).map(action);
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
