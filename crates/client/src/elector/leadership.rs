//! A held leadership and its status.
//!
//! [`Leadership::is_valid`] compares an atomic deadline with a clock that continues during suspension. It is therefore
//! correct immediately after the program was frozen or the machine was suspended, before any background task has run.
//! The notifications ([`invalidated`](Leadership::invalidated), [`lost`](Leadership::lost),
//! [`changes`](Leadership::changes)) come from a background task and can be late in that case. Use them to stop work,
//! and `is_valid` to decide whether to start some.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use regent_dial::Backoff;
use regent_types::lease::LeaseTokenBody;
use regent_types::{Code, FencingToken, LeaseName};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::renewer::Renewer;
use super::status::{LeadershipStatus, LossReason, StatusCell};
use crate::acquire::AcquiredLease;
use crate::guard::LeaseGuard;
use crate::request::ApiRequest;
use crate::retries::{INITIAL_BACKOFF, MAX_BACKOFF};
use crate::send::{ATTEMPT_TIMEOUT, new_idempotency_key};
use crate::{Client, Error, clock};

/// Each server gets this part of the TTL (1/4) to release the lease, before the next one is asked.
const RELEASE_TIMEOUT_PART: u32 = 4;
/// Minimum timeout for the release on one server.
const MIN_RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// Proof that this program is the leader, renewed in the background.
///
/// Check [`is_valid`](Self::is_valid) directly before each action. The renewals need a running Tokio runtime, so move
/// blocking work to other threads.
///
/// Dropping the leadership releases the lease in the background. If the runtime stops before that, the lease ends with
/// its TTL. Use [`resign`](Self::resign) to wait for the release.
#[derive(Debug)]
pub struct Leadership {
    client: Client,
    lease: LeaseName,
    token: FencingToken,
    status: Arc<StatusCell>,
    status_changes: watch::Receiver<LeadershipStatus>,
    renewer: JoinHandle<()>,
    runtime: Handle,
    is_released: bool,
}

impl Leadership {
    /// Starts to renew a granted lease. The leadership is valid immediately, unless the request waited in the queue;
    /// then it becomes valid with the first renewal.
    pub(crate) fn start(client: &Client, acquired: &AcquiredLease) -> Self {
        let grant = &acquired.grant;
        let mut guard = LeaseGuard::new(grant.ttl_ms);
        if !grant.waited {
            let seq = guard.record_sent(acquired.sent_at);
            guard.record_ack(seq, grant.ttl_ms);
        }
        Self::with_guard(client, &grant.name, grant.token, guard)
    }

    /// Starts to renew a lease that the caller's user or agent already holds, and never releases it. The leadership becomes
    /// valid with the first renewal, which also corrects the TTL of the guard.
    pub fn renew_only(client: &Client, lease: &LeaseName, token: FencingToken, guard: LeaseGuard) -> Self {
        let mut leadership = Self::with_guard(client, lease, token, guard);
        leadership.is_released = true;
        leadership
    }

    fn with_guard(client: &Client, lease: &LeaseName, token: FencingToken, guard: LeaseGuard) -> Self {
        let (sender, status_changes) = watch::channel(LeadershipStatus::Lapsed);
        let status = Arc::new(StatusCell {
            valid_until: AtomicU64::new(0),
            ttl_ms: AtomicU64::new(guard.ttl_ms()),
            changes: sender,
        });
        if guard.is_valid(clock::boot_ms()) {
            status.set_valid(guard.valid_until());
        }
        let renewer = Renewer::new(client.clone(), lease.clone(), token, guard, status.clone());
        Self {
            client: client.clone(),
            lease: lease.clone(),
            token,
            status,
            status_changes,
            renewer: tokio::spawn(renewer.run()),
            runtime: Handle::current(),
            is_released: false,
        }
    }

    /// Waits until the leadership is valid or lost. Returns `None` if neither happens before the deadline.
    pub(super) async fn wait_until_settled(&mut self, deadline: Option<Instant>) -> Option<LeadershipStatus> {
        let settled = self
            .status_changes
            .wait_for(|status| *status != LeadershipStatus::Lapsed);
        let settled = async { settled.await.map(|status| status.clone()).ok() };
        match deadline {
            None => settled.await,
            Some(deadline) => tokio::time::timeout_at(deadline.into(), settled)
                .await
                .ok()
                .flatten(),
        }
    }

    /// Returns the name of the lease.
    pub fn lease(&self) -> &LeaseName {
        &self.lease
    }

    /// Returns the fencing token. Send it with every action, so that the target can reject actions of former leaders.
    pub fn token(&self) -> FencingToken {
        self.token
    }

    /// Returns the TTL of the lease in milliseconds.
    pub fn ttl_ms(&self) -> u64 {
        self.status.ttl_ms.load(Ordering::SeqCst)
    }

    /// Returns whether this program is the leader and can act now. Reads an atomic and the clock, so it is cheap.
    pub fn is_valid(&self) -> bool {
        clock::boot_ms() < self.valid_until()
    }

    /// Returns the time at which the leadership lapses if no further renewal succeeds, in milliseconds of
    /// [`clock::boot_ms`]; 0 if it is lost.
    pub fn valid_until(&self) -> u64 {
        self.status.valid_until.load(Ordering::SeqCst)
    }

    /// Returns a channel with the current status. It reports each change and each renewal.
    pub fn changes(&self) -> watch::Receiver<LeadershipStatus> {
        self.status_changes.clone()
    }

    /// Waits until the program must stop acting, because the leadership has lapsed or is lost. Most programs
    /// should then stop their work, drop the leadership and call [`campaign`](super::LeaderElector::campaign) again.
    pub async fn invalidated(&self) -> LeadershipStatus {
        self.wait_for(|status| !matches!(status, LeadershipStatus::Valid { .. }))
            .await
    }

    /// Waits until the leadership has ended permanently. Continues to wait while it has only lapsed.
    pub async fn lost(&self) -> LossReason {
        match self
            .wait_for(|status| matches!(status, LeadershipStatus::Lost(_)))
            .await
        {
            LeadershipStatus::Lost(reason) => reason,
            LeadershipStatus::Valid { .. } | LeadershipStatus::Lapsed => {
                unreachable!("wait_for returns a matching status")
            }
        }
    }

    async fn wait_for(&self, condition: impl FnMut(&LeadershipStatus) -> bool) -> LeadershipStatus {
        let mut changes = self.status_changes.clone();
        changes
            .wait_for(condition)
            .await
            .expect("`self.status` holds the sender")
            .clone()
    }

    /// Releases the lease, upon which the next candidate becomes the leader. The leadership is invalid from the start
    /// of the call.
    ///
    /// If the release fails, the lease ends with its TTL.
    ///
    /// # Errors
    /// The error of the release. The lease then ends after its TTL.
    pub async fn resign(mut self) -> Result<(), Error> {
        match self.end() {
            Some(release) => release.await,
            None => Ok(()),
        }
    }

    /// Ends the leadership and its renewals. Returns the request that releases the lease, if it is still held.
    fn end(&mut self) -> Option<impl Future<Output = Result<(), Error>> + Send + 'static> {
        let is_held = !matches!(*self.status_changes.borrow(), LeadershipStatus::Lost(_));
        self.status.set_lost(LossReason::Resigned);
        self.renewer.abort();
        let is_first = !std::mem::replace(&mut self.is_released, true);
        let ttl = Duration::from_millis(self.ttl_ms());
        let release = release(self.client.clone(), self.lease.clone(), self.token, ttl);
        (is_held && is_first).then_some(release)
    }
}

/// Releases a lease, with retries on all servers until the TTL is over.
async fn release(client: Client, lease: LeaseName, token: FencingToken, ttl: Duration) -> Result<(), Error> {
    let started = Instant::now();
    let request = ApiRequest::post(["leases", lease.as_str(), "release"]).body(&LeaseTokenBody { token });
    let key = new_idempotency_key();
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    let first = client.preferred();
    let count = client.server_count();
    let mut maybe_released = false;
    for attempt in 1.. {
        let timeout = (ttl / RELEASE_TIMEOUT_PART).clamp(MIN_RELEASE_TIMEOUT, ATTEMPT_TIMEOUT);
        let Err(failure) = client
            .attempt(&request, first + attempt - 1, Some(&key), timeout)
            .await
        else {
            return Ok(());
        };
        // An earlier attempt has released the lease.
        if maybe_released && failure.error.code() == Some(Code::LeaseLost) {
            return Ok(());
        }
        maybe_released |= failure.maybe_applied;
        if !failure.is_retryable || started.elapsed() >= ttl {
            return Err(failure.error);
        }
        if attempt % count == 0 {
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
    unreachable!("the loop ends only with a return")
}

impl Drop for Leadership {
    fn drop(&mut self) {
        if let Some(release) = self.end() {
            let lease = self.lease.clone();
            self.runtime.spawn(async move {
                if let Err(error) = release.await {
                    tracing::debug!(%lease, %error, "failed to release lease; it will expire after its TTL");
                }
            });
        }
    }
}
