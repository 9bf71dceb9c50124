//! Checks regularly whether this machine can start sessions, and which sessions run on it.
//!
//! A cheap check of the disk runs often. A list of all sessions runs seldom; it also shows that the engine answers.
//! A failed start causes a thorough check. Invariant: only these checks make an agent unhealthy. They use no template, so a
//! faulty template causes nothing but a check. A full disk counts only once the ballast is used up.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use regent_linux::files;
use regent_runtime::{Observed, Runtime, run_blocking};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::disk::FULL;
use crate::disk::ballast::Ballast;
use crate::error_chain::error_chain;

/// Interval of the cheap check.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval of lists. A list reads the record or container of each session.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum pause between two checks, however many starts fail. Shorter than the retries of a start take.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Time after which a check counts as failed, because the disk or the engine hangs.
const CHECK_TIMEOUT: Duration = Duration::from_mins(1);

/// Result of a check: the sessions if it has listed them, or the reason why no session can start.
pub(crate) type Checked = Result<Option<Vec<Observed>>, String>;

/// Extent of a check. Each includes the previous one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Cheap,
    WithList,
    Thorough,
}

/// Checks until `results` is closed. A notification of `requests` causes a thorough check.
pub(crate) async fn run(
    runtime: Arc<dyn Runtime>,
    data: PathBuf,
    requests: Arc<Notify>,
    results: mpsc::Sender<Checked>,
) {
    let mut listed_at = Instant::now();
    let mut is_healthy = true;
    loop {
        let pause = if is_healthy { CHECK_INTERVAL } else { MIN_PAUSE };
        let is_requested = timeout(pause, requests.notified()).await.is_ok();
        let depth = if is_requested || !is_healthy {
            Depth::Thorough
        } else if listed_at.elapsed() >= LIST_INTERVAL {
            Depth::WithList
        } else {
            Depth::Cheap
        };
        if depth != Depth::Cheap {
            listed_at = Instant::now();
        }

        let attempt = || check(&*runtime, data.clone(), depth);
        // Try twice: a single failure can be a race with a session that ends.
        let mut check = std::pin::pin!(attempt().or_else(|_| attempt()));
        let checked = if let Ok(checked) = timeout(CHECK_TIMEOUT, &mut check).await {
            checked
        } else {
            let hangs = Err("its disk or its engine does not answer".to_owned());
            let _ = results.send(hangs).await;
            // Keep waiting for the check that hangs: a new check would block another thread.
            check.await
        };
        is_healthy = checked.is_ok();
        if results.send(checked).await.is_err() {
            return;
        }
        if depth == Depth::Thorough {
            sleep(MIN_PAUSE).await;
        }
    }
}

async fn check(runtime: &dyn Runtime, data: PathBuf, depth: Depth) -> Checked {
    let deadlines = runtime.deadlines().cloned();
    let has_space = run_blocking(move || {
        let exclusive = deadlines.map_or(Ok(()), |deadlines| {
            deadlines.permits().check()?;
            files::check_writable(deadlines.folder())
        });
        match exclusive.and_then(|()| files::check_writable(&data.join("journal"))) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() != ErrorKind::StorageFull => Err(error.to_string()),
            Err(_) if Ballast::of(&data).can_make_room() => Ok(false),
            Err(error) => Err(format!("{FULL} ({error})")),
        }
    });
    if has_space.await? {
        runtime
            .check(depth == Depth::Thorough)
            .await
            .map_err(|error| error_chain(&error))?;
    }
    if depth == Depth::Cheap {
        return Ok(None);
    }
    runtime
        .list()
        .await
        .map(Some)
        .map_err(|error| error_chain(&error))
}
