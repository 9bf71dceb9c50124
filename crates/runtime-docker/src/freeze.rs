//! Pauses a container for a save.
//!
//! The engine shows such a freeze like a hibernation, and refuses to start programs during it. Three parts hide that:
//!
//! - A lock for each container. A freeze holds it for writing. Inspections and other calls wait for it in [`Backend::thawed`].
//! - A task that pauses and resumes the container. It resumes after [`FREEZE_TIMEOUT`] at the latest, whatever the caller does.
//! - A file that exists during the freeze. If the agent is killed, the next agent finds the file and resumes the container.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use regent_runtime::StartId;
use regent_runtime::saves::{FREEZE_TIMEOUT, Thaw};
use regent_types::SessionName;
use tokio::sync::{OwnedRwLockWriteGuard, RwLock, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::backend::{Backend, POLL_INTERVAL};
use crate::error::{is_missing, message};
use crate::names;

impl Backend {
    /// Pauses a session until the result is awaited or dropped. Returns `None` if the session cannot be paused.
    pub(crate) async fn freeze(self: Arc<Self>, session: &SessionName, start_id: StartId) -> Option<Thaw> {
        let container = self.running_container(session, start_id, "freeze").await.ok()?;
        if names::record(&container.inspected)?.is_exclusive {
            // The pause would also stop the session's watchdog.
            return None;
        }
        let id = container.id;
        let lock = self.lock_for_freeze(&id).await?;

        let (report_frozen, frozen) = oneshot::channel();
        let (request_thaw, thaw_requested) = oneshot::channel::<()>();
        // The task returns whether the container stayed paused until the caller asked for the thaw.
        let task = tokio::spawn(async move {
            let _lock = lock;
            // A hibernation may have paused the container meanwhile. The thaw would then wake the session.
            if self.is_paused(&id).await != Some(false) {
                return false;
            }
            if tokio::fs::write(self.freeze_file(&id), "").await.is_err() {
                return false;
            }

            let deadline = Instant::now() + FREEZE_TIMEOUT;
            let mut is_in_time = false;
            if self.docker.pause_container(&id).await.is_ok() && report_frozen.send(()).is_ok() {
                is_in_time = timeout_at(deadline, thaw_requested).await.is_ok();
            }
            let was_paused = self.end_freeze(&id).await;
            was_paused && is_in_time
        });

        frozen.await.ok()?;
        let thaw = async move {
            // Closing the channel is the request, so dropping this future also ends the freeze.
            drop(request_thaw);
            matches!(task.await, Ok(true))
        };
        Some(thaw.boxed())
    }

    /// Takes the lock of a container for writing, or returns `None` after [`FREEZE_TIMEOUT`].
    ///
    /// Polls, because a queued writer blocks new readers, and a call that holds the lock takes it again to inspect the container.
    async fn lock_for_freeze(&self, id: &str) -> Option<OwnedRwLockWriteGuard<()>> {
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        loop {
            if let Ok(lock) = self.freeze_lock(id).try_write_owned() {
                return Some(lock);
            }
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the end of a freeze, and prevents the next one until the result is dropped.
    pub(crate) async fn thawed(&self, id: &str) -> impl Send + use<> {
        let guard = self.freeze_lock(id).read_owned().await;
        if self.is_frozen(id) {
            // The file is left from another agent process, or from a failed attempt to resume the container.
            self.end_freeze(id).await;
        }
        guard
    }

    pub(crate) fn is_frozen(&self, id: &str) -> bool {
        self.freeze_file(id).exists()
    }

    /// Resumes a container. Returns true if the container was paused until now.
    async fn end_freeze(&self, id: &str) -> bool {
        let ended = self.docker.unpause_container(id).await;
        match &ended {
            // The container may still be paused. Keep the file, so that the next call of `thawed` tries again.
            Err(error) if !is_missing(error) && self.is_paused(id).await != Some(false) => {
                tracing::warn!(
                    container = id,
                    error = message(error),
                    "failed to resume container; retrying"
                );
            }
            // The removal fails if a concurrent call has removed the file.
            _ => drop(tokio::fs::remove_file(self.freeze_file(id)).await),
        }
        ended.is_ok()
    }

    async fn is_paused(&self, id: &str) -> Option<bool> {
        self.docker.inspect_container(id, None).await.ok()?.state?.paused
    }

    fn freeze_file(&self, id: &str) -> PathBuf {
        self.options.data.join(format!("frozen-{id}"))
    }

    fn freeze_lock(&self, id: &str) -> Arc<RwLock<()>> {
        let mut locks = self.freezes.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
