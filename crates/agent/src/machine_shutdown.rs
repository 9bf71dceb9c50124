//! Stops the sessions before their machine shuts down, and saves their homes.
//!
//! The stop needs no control plane, because that may be shutting down too. The log keeps the sessions as they are. After the boot
//! the agent no longer has them, so the running ones start again, and the hibernated ones at their wake. A session that runs once
//! is only halted, so that the agent reports its exit after the boot.
//!
//! Every replica does this, one after the other, because there may be no leader. The stops are idempotent, and they only end
//! programs that the machine is about to kill.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use regent_runtime::{ObservedState, Runtime, SessionRef, run_blocking};
use tokio::time::{sleep, timeout};

use crate::error_chain::error_chain;
use crate::execute::Executor;

/// Time for the announcement to reach the log, and for the other replicas to get their signal. A leader that has not got the
/// signal yet would report the stops as exits.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(1);
/// Timeout of all stops. Twice the longest `stopTimeout`.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);
/// Timeout of all saves. With the others, it is below `TimeoutStopSec` of the shipped unit.
const SAVE_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) async fn run(executor: &Executor, runtime: &dyn Runtime, data: &Path) {
    tracing::info!("the machine is shutting down; stopping all sessions");
    sleep(ANNOUNCE_DELAY).await;
    let lock = data.join("shutdown.lock");
    let stop = async {
        // Without the lock, a program gets its signal twice at worst.
        let _turn =
            run_blocking(move || File::create(lock).and_then(|file| file.lock().map(|()| file))).await;
        // The second pass finds a start that was in flight during the first.
        stop_all(executor, runtime).await;
        stop_all(executor, runtime).await;
    };
    if timeout(STOP_TIMEOUT, stop).await.is_err() {
        tracing::warn!("timed out stopping sessions; the machine will kill them");
    }
    if let Some(saves) = &executor.saves
        && timeout(SAVE_TIMEOUT, saves.save_all()).await.is_err()
    {
        tracing::warn!("timed out saving homes; their files stay on this machine");
    }
}

async fn stop_all(executor: &Executor, runtime: &dyn Runtime) {
    let found = match runtime.list().await {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(
                error = error_chain(&error),
                "failed to list sessions; the machine will kill them"
            );
            return;
        }
    };
    let fence = executor.fence.clone();
    let highest = run_blocking(move || fence.highest()).await.unwrap_or_default();
    // An exit that was not reported yet must outlast the reboot.
    let live = found
        .into_iter()
        .filter(|observed| !matches!(observed.state, ObservedState::Exited(_)));
    let stops = live.map(|observed| async move {
        let session = SessionRef {
            session: observed.session,
            start_id: observed.start_id,
            token: highest.max(observed.token),
        };
        let stopped = if observed.notes.runs_once && observed.state == ObservedState::Running {
            executor.halt_with_machine(&session).await
        } else {
            executor.stop_with_machine(&session).await
        };
        if let Err(error) = stopped {
            tracing::warn!(
                session = %session.session,
                error = error_chain(&error),
                "failed to stop session; the machine will kill it"
            );
        }
    });
    join_all(stops).await;
}
