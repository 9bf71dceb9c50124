//! Pauses a container for a save.
//!
//! The engine shows such a pause like a hibernation, and refuses programs during it. So inspections and other calls wait for its
//! end. A file records each pause, so that the next agent ends it if this one is killed.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures::FutureExt as _;
use regent_runtime::StartId;
use regent_runtime::saves::{FREEZE_TIMEOUT, Thaw};
use regent_types::SessionName;
use tokio::sync::{RwLock, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::backend::{Backend, POLL_INTERVAL};
use crate::error::{is_missing, message};
use crate::names;

impl Backend {
    pub(crate) async fn freeze(self: Arc<Self>, session: &SessionName, start_id: StartId) -> Option<Thaw> {
        let container = self.running_container(session, start_id, "freeze").await.ok()?;
        // The pause would also stop its watchdog.
        names::record(&container.inspected).filter(|record| !record.is_exclusive)?;
        let id = container.id;
        let given_up_at = Instant::now() + FREEZE_TIMEOUT;
        // A waiting writer would block a call that holds the lock and inspects the container.
        let lock = loop {
            match self.freeze_lock(&id).try_write_owned() {
                Err(_) if Instant::now() < given_up_at => tokio::time::sleep(POLL_INTERVAL).await,
                locked => break locked.ok()?,
            }
        };
        let (frozen, is_frozen) = oneshot::channel();
        let (thaw, thawed) = oneshot::channel::<()>();
        let pause = tokio::spawn(async move {
            let _lock = lock;
            // A hibernation may have come first.
            self.is_paused(&id).await.filter(|is_paused| !is_paused)?;
            tokio::fs::write(self.freeze_file(&id), "").await.ok()?;
            let deadline = Instant::now() + FREEZE_TIMEOUT;
            let is_in_time = self.docker.pause_container(&id).await.is_ok()
                && frozen.send(()).is_ok()
                && timeout_at(deadline, thawed).await.is_ok();
            Some(self.end_freeze(&id).await && is_in_time)
        });
        is_frozen.await.ok()?;
        let thaw = async move {
            drop(thaw);
            matches!(pause.await, Ok(Some(true)))
        };
        Some(thaw.boxed())
    }

    /// Waits for the end of a freeze, and prevents the next one until the result is dropped.
    pub(crate) async fn thawed(&self, id: &str) -> impl Send + use<> {
        let guard = self.freeze_lock(id).read_owned().await;
        if self.is_frozen(id) {
            self.end_freeze(id).await;
        }
        guard
    }

    pub(crate) fn is_frozen(&self, id: &str) -> bool {
        self.freeze_file(id).exists()
    }

    /// Returns true if the container was paused until now.
    async fn end_freeze(&self, id: &str) -> bool {
        let ended = self.docker.unpause_container(id).await;
        match &ended {
            Err(error) if !is_missing(error) && self.is_paused(id).await != Some(false) => {
                tracing::warn!(
                    container = id,
                    error = message(error),
                    "failed to resume container; retrying"
                );
            }
            // Fails if another call has removed it.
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
