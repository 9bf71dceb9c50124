//! Requests and agent connections of this node that wait for leases.
//!
//! The queue of a lease is replicated; this module only wakes the waiters on this node. A woken waiter reads the applied
//! state itself, so unnecessary wake-ups are harmless.
//!
//! Each waiter holds a [`WaiterGuard`]. While there are guards, the node sends heartbeats to the leader
//! ([`waiter_liveness`](crate::leader::waiter_liveness)). When the last guard of a candidate is dropped, the node withdraws the
//! candidate, and returns a grant that no waiter accepted. Both have no effect once the candidate waits at another node,
//! where its client may have reconnected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_state::operation::Campaign;
use regent_state::record::{Lease, RenewedBy, WaiterLocation};
use regent_state::{AnyRecord, Caller, Operation, Outcome, Rejection, Request, State};
use regent_types::{CandidateId, FencingToken, LeaseName, Revision, TokenId};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::{ClusterError, ClusterHandle, REQUEST_DEADLINE};
use crate::leader::client::LeaderClient;
use crate::leader::waiter_liveness::{HEARTBEAT_INTERVAL_MS, TIMEOUT_MS};

/// Waiters per node. Each waiting request costs a connection and a few kilobytes.
const MAX_WAITERS: usize = 50_000;
/// Waiters per candidate: its request, and retries that arrive before the first request is given up. The number of
/// candidates is limited per user and agent.
const MAX_WAITERS_PER_CANDIDATE: usize = 16;
/// Time for which a candidate keeps its place after its request timed out, so that a retry finds it.
const RETRY_GRACE: Duration = Duration::from_secs(2);
/// Timeout for withdrawing a candidate. If it fails, the candidate is withdrawn later or expires.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between searches for candidates without a waiter.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Candidates withdrawn per sweep.
const MAX_SWEPT: usize = 256;
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_INTERVAL_MS);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(2 * HEARTBEAT_INTERVAL_MS);
/// Time without a successful heartbeat after which requests stop waiting at this node. The leader has removed their
/// candidates by then.
const DISCONNECTED_AFTER: Duration = Duration::from_millis(2 * TIMEOUT_MS);

/// A candidate for a lease.
type Key = (LeaseName, CandidateId);

/// The waiters of this node. Cheap to clone.
#[derive(Clone)]
pub struct LeaseWaiters {
    inner: Arc<Inner>,
}

struct Inner {
    cluster: ClusterHandle,
    leader: LeaderClient,
    /// Cancelled when the node stops. Requests stop waiting then.
    stop: CancellationToken,
    /// This server process, as recorded with its candidates.
    location: WaiterLocation,
    candidates: Mutex<Candidates>,
    count: watch::Sender<usize>,
    /// Time of the last successful heartbeat, or of the first waiter after a time without any.
    last_heartbeat: Mutex<Instant>,
}

#[derive(Default)]
struct Candidates {
    wakers: BTreeMap<Key, Waker>,
    waiters: usize,
}

struct Waker {
    notify: Arc<Notify>,
    waiters: usize,
    /// Whether a waiter accepted the grant. The other waiters of the candidate then leave it alone.
    is_grant_accepted: bool,
}

/// A candidate's request for a lease.
pub struct AcquireRequest {
    pub name: LeaseName,
    pub candidate: CandidateId,
    pub holder: String,
    pub ttl_ms: u64,
    /// API token of the caller.
    pub token: TokenId,
}

/// Result of an [`AcquireRequest`].
pub enum AcquireOutcome {
    Granted {
        lease: Arc<Lease>,
        revision: Revision,
        /// Whether the TTL counts from the first renewal instead of from when the request was sent.
        waited: bool,
    },
    /// The wait time is over and another holder has the lease.
    Held {
        holder: String,
        token: FencingToken,
        revision: Revision,
    },
    Refused(Rejection, Revision),
    /// This node has too many waiters.
    Full,
}

impl LeaseWaiters {
    pub fn new(cluster: ClusterHandle, leader: LeaderClient, stop: CancellationToken) -> Self {
        // The start time orders the processes of a node, unless its wall clock is set back. In that case the leader only
        // takes longer to remove the candidates of the earlier process.
        let location = WaiterLocation {
            node: cluster.id(),
            start: regent_raft::time::system::wall_ms(),
        };
        Self {
            inner: Arc::new(Inner {
                cluster,
                leader,
                stop,
                location,
                candidates: Mutex::default(),
                count: watch::Sender::new(0),
                last_heartbeat: Mutex::new(Instant::now()),
            }),
        }
    }

    /// Returns this server process, as recorded with its candidates.
    pub(crate) fn location(&self) -> WaiterLocation {
        self.inner.location
    }

    /// Wakes the waiters of a candidate after a state change.
    pub(crate) fn wake(&self, name: &LeaseName, candidate: &CandidateId) {
        let candidates = self.inner.candidates.lock();
        if let Some(waker) = candidates.wakers.get(&(name.clone(), candidate.clone())) {
            waker.notify.notify_waiters();
        }
    }

    /// Wakes all waiters after a state change.
    pub(crate) fn wake_all(&self) {
        for waker in self.inner.candidates.lock().wakers.values() {
            waker.notify.notify_waiters();
        }
    }

    /// Registers a waiter. Returns `None` if the node or the candidate has too many.
    pub fn register(&self, name: LeaseName, candidate: CandidateId) -> Option<WaiterGuard> {
        let mut candidates = self.inner.candidates.lock();
        let key = (name, candidate);
        let of_candidate = candidates.wakers.get(&key).map_or(0, |waker| waker.waiters);
        if candidates.waiters >= MAX_WAITERS || of_candidate >= MAX_WAITERS_PER_CANDIDATE {
            return None;
        }
        if candidates.waiters == 0 {
            *self.inner.last_heartbeat.lock() = Instant::now();
        }
        candidates.waiters += 1;
        let waker = candidates.wakers.entry(key.clone()).or_insert_with(|| Waker {
            notify: Arc::new(Notify::new()),
            waiters: 0,
            is_grant_accepted: false,
        });
        waker.waiters += 1;
        let notify = waker.notify.clone();
        self.publish_count(candidates.waiters);
        Some(WaiterGuard {
            waiters: self.clone(),
            key,
            notify,
            is_settled: false,
        })
    }

    /// Acquires a lease, or waits for it in its queue for up to `wait`. The candidate is withdrawn if the future is dropped
    /// early.
    pub async fn acquire(
        &self,
        request: AcquireRequest,
        wait: Duration,
    ) -> Result<AcquireOutcome, ClusterError> {
        let deadline = Instant::now() + wait;
        let key = (request.name.clone(), request.candidate.clone());
        let Some(mut guard) = self.register(key.0.clone(), key.1.clone()) else {
            return Ok(AcquireOutcome::Full);
        };
        // A retry that arrives at the same node does not need to write again.
        let mut is_queued = self.is_queued_here(&request);
        let campaign = Request {
            caller: Caller::Token(request.token),
            idempotency: None,
            operation: Operation::Campaign(Campaign {
                name: request.name,
                candidate: request.candidate,
                holder: request.holder,
                ttl_ms: request.ttl_ms,
                at: self.location(),
                connection: None,
                resume: None,
            }),
        };
        let cluster = &self.inner.cluster;
        loop {
            if !std::mem::take(&mut is_queued) {
                // Idempotent: a repeated campaign keeps its place in the queue or its grant.
                let proposed = cluster.propose_until(&campaign, REQUEST_DEADLINE).await?;
                let revision = proposed.revision;
                match proposed.applied {
                    Ok(Outcome::Record(AnyRecord::Lease(lease))) => {
                        guard.accept_grant();
                        // The token is the revision of the grant. If it is older, the candidate had to wait.
                        let waited = lease.token.0 != revision.0;
                        return Ok(AcquireOutcome::Granted {
                            lease,
                            revision,
                            waited,
                        });
                    }
                    Ok(_) => {}
                    Err(rejection) => {
                        guard.is_settled = true;
                        return Ok(AcquireOutcome::Refused(rejection, revision));
                    }
                }
                let deadline = Instant::now() + REQUEST_DEADLINE;
                cluster.node().wait_for(revision, deadline).await?;
            }
            if let Some(outcome) = self.wait_in_queue(&mut guard, deadline).await? {
                if let AcquireOutcome::Held { .. } = outcome {
                    tokio::spawn(async move {
                        tokio::time::sleep(RETRY_GRACE).await;
                        drop(guard);
                    });
                }
                return Ok(outcome);
            }
        }
    }

    /// Removes a candidate from its queue, because its client now asks without waiting. Returns `None` if the candidate
    /// neither waits at this node nor has received a grant.
    pub async fn leave(&self, request: &AcquireRequest) -> Result<Option<AcquireOutcome>, ClusterError> {
        let name = &request.name;
        let candidate = &request.candidate;
        let cluster = &self.inner.cluster;
        let mut view = cluster.node().view();
        if self.is_queued_here(request) {
            let withdraw = Request {
                caller: Caller::Token(request.token.clone()),
                idempotency: None,
                operation: Operation::Withdraw {
                    name: name.clone(),
                    candidate: candidate.clone(),
                    at: self.location(),
                },
            };
            let proposed = cluster.propose_until(&withdraw, REQUEST_DEADLINE).await?;
            let deadline = Instant::now() + REQUEST_DEADLINE;
            view = cluster.node().wait_for(proposed.revision, deadline).await?;
        } else if granted_to(&view.state, name, candidate).is_none() {
            return Ok(None);
        }
        let Some(lease) = view.state.lease(name) else {
            return Ok(None);
        };
        let node = cluster.node();
        let current = node.view();
        let caller = current.state.identity(&request.token, node.cluster_now());
        let granted = granted_to(&view.state, name, candidate)
            .filter(|lease| caller.is_some_and(|caller| caller.principal == lease.owner));
        Ok(Some(match granted {
            Some(lease) => AcquireOutcome::Granted {
                lease: lease.clone(),
                revision: view.revision,
                waited: true,
            },
            None => AcquireOutcome::Held {
                holder: lease.holder.clone(),
                token: lease.token,
                revision: view.revision,
            },
        }))
    }

    /// Returns whether an identical request of the same caller is already queued at this node.
    fn is_queued_here(&self, request: &AcquireRequest) -> bool {
        let node = self.inner.cluster.node();
        let view = node.view();
        let caller = view.state.identity(&request.token, node.cluster_now());
        let queued = view.state.candidate(&request.name, &request.candidate);
        queued.is_some_and(|queued| {
            queued.at == self.location()
                && (&queued.holder, queued.ttl_ms) == (&request.holder, request.ttl_ms)
                && caller.is_some_and(|caller| caller.principal == queued.owner)
        })
    }

    /// Waits until a queued candidate gets the lease or its time is over. Returns `None` if the candidate was removed from
    /// the queue and must join it again.
    async fn wait_in_queue(
        &self,
        guard: &mut WaiterGuard,
        deadline: Instant,
    ) -> Result<Option<AcquireOutcome>, ClusterError> {
        let stop = &self.inner.stop;
        let notify = guard.notify.clone();
        loop {
            // Registers before reading the state, so that no change is missed.
            let changed = notify.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            let view = self.inner.cluster.node().view();
            let (name, candidate) = &guard.key;
            if let Some(lease) = granted_to(&view.state, name, candidate) {
                guard.accept_grant();
                return Ok(Some(AcquireOutcome::Granted {
                    lease: lease.clone(),
                    revision: view.revision,
                    waited: true,
                }));
            }
            let Some(queued) = view.state.candidate(name, candidate) else {
                return Ok(None);
            };
            let lease = view.state.lease(name);
            let has_moved = queued.at != self.location();
            if has_moved {
                guard.is_settled = true;
            }
            let is_over = has_moved || stop.is_cancelled() || Instant::now() >= deadline;
            if is_over && let Some(lease) = lease {
                return Ok(Some(AcquireOutcome::Held {
                    holder: lease.holder.clone(),
                    token: lease.token,
                    revision: view.revision,
                }));
            }
            if self.inner.last_heartbeat.lock().elapsed() > DISCONNECTED_AFTER {
                return Err(self.inner.leader.no_leader().into());
            }
            tokio::select! {
                () = changed => {}
                () = tokio::time::sleep_until(deadline.min(Instant::now() + DISCONNECTED_AFTER)) => {}
            }
        }
    }

    fn has_waiter(&self, key: &Key) -> bool {
        self.inner.candidates.lock().wakers.contains_key(key)
    }

    fn publish_count(&self, count: usize) {
        self.inner.count.send_replace(count);
        #[allow(clippy::cast_precision_loss)] // gauges are floats; the count is far below 2^53
        metrics::gauge!("regent_lease_waiters").set(count as f64);
    }

    /// Withdraws a candidate without waiters, and returns its grant if it has received one.
    async fn withdraw(self, key: Key) {
        // A retry may have registered in the meantime.
        if self.has_waiter(&key) {
            return;
        }
        let (name, candidate) = key.clone();
        let cluster = &self.inner.cluster;
        let withdraw = Request {
            caller: Caller::Node(cluster.id()),
            idempotency: None,
            operation: Operation::Withdraw {
                name: name.clone(),
                candidate: candidate.clone(),
                at: self.location(),
            },
        };
        let proposed = match cluster.propose_until(&withdraw, WITHDRAW_TIMEOUT).await {
            Ok(proposed) => proposed,
            Err(error) => {
                tracing::debug!(lease = %name, %error, "failed to withdraw a lease candidate; retrying later");
                return;
            }
        };
        if matches!(proposed.applied, Ok(Outcome::Done)) {
            return;
        }
        // The candidate got the lease before, or waits at another node. A grant may be returned until it is renewed.
        let deadline = Instant::now() + WITHDRAW_TIMEOUT;
        let Ok(view) = cluster.node().wait_for(proposed.revision, deadline).await else {
            return;
        };
        let own_grant = RenewedBy::Candidacy(candidate, self.location());
        if let Some(lease) = view
            .state
            .lease(&name)
            .filter(|lease| lease.renewed_by == own_grant)
            && !self.has_waiter(&key)
        {
            // If this fails, the leader expires the grant soon.
            let _ = self.inner.leader.abandon_grant(name, lease.token).await;
        }
    }

    /// Withdraws the candidates of this process that had no waiter at the previous sweep either, because an earlier
    /// withdrawal failed or preceded the campaign. Returns the candidates that have no waiter now.
    fn sweep(&self, previous: &BTreeSet<Key>) -> BTreeSet<Key> {
        let view = self.inner.cluster.node().view();
        let abandoned: BTreeSet<Key> = view
            .state
            .candidates()
            .values()
            .filter(|candidate| candidate.at == self.location())
            .map(|candidate| (candidate.lease.clone(), candidate.id.clone()))
            .filter(|key| !self.has_waiter(key))
            .collect();
        for key in abandoned.intersection(previous).take(MAX_SWEPT) {
            tracing::debug!(lease = %key.0, "withdrawing a lease candidate without a waiter");
            tokio::spawn(self.clone().withdraw(key.clone()));
        }
        abandoned
    }
}

/// Registration of one waiter. When the last one of a candidate is dropped, the candidate is withdrawn, unless its grant was
/// accepted.
pub struct WaiterGuard {
    waiters: LeaseWaiters,
    key: Key,
    notify: Arc<Notify>,
    /// Whether there is nothing to withdraw.
    is_settled: bool,
}

impl WaiterGuard {
    /// Keeps the grant when this waiter and the others of the candidate are dropped.
    pub(crate) fn accept_grant(&mut self) {
        self.is_settled = true;
        let mut candidates = self.waiters.inner.candidates.lock();
        if let Some(waker) = candidates.wakers.get_mut(&self.key) {
            waker.is_grant_accepted = true;
        }
    }
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        let mut candidates = self.waiters.inner.candidates.lock();
        candidates.waiters -= 1;
        self.waiters.publish_count(candidates.waiters);
        let Some(waker) = candidates.wakers.get_mut(&self.key) else {
            return;
        };
        waker.waiters -= 1;
        if waker.waiters > 0 {
            return;
        }
        let waker = candidates.wakers.remove(&self.key);
        drop(candidates);
        let is_settled = self.is_settled || waker.is_some_and(|waker| waker.is_grant_accepted);
        // While the runtime shuts down nothing can be sent. The candidate expires instead.
        if !is_settled && let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(self.waiters.clone().withdraw(self.key.clone()));
        }
    }
}

/// Sends heartbeats while there are waiters, and withdraws candidates without one.
pub async fn run(waiters: LeaseWaiters) {
    let mut count = waiters.inner.count.subscribe();
    let mut last_sweep = Instant::now();
    let mut abandoned = BTreeSet::new();
    loop {
        if *count.borrow() == 0 {
            tokio::select! {
                changed = count.wait_for(|count| *count > 0) => if changed.is_err() { return },
                // A campaign may be applied after its waiter has gone.
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
        }
        if *count.borrow() > 0 {
            let heartbeat = waiters.inner.leader.send_waiter_heartbeat(waiters.location());
            if matches!(
                tokio::time::timeout(HEARTBEAT_TIMEOUT, heartbeat).await,
                Ok(Ok(()))
            ) {
                *waiters.inner.last_heartbeat.lock() = Instant::now();
            } else {
                tracing::debug!("failed to send a heartbeat for lease candidates; retrying");
            }
        }
        if last_sweep.elapsed() >= SWEEP_INTERVAL {
            last_sweep = Instant::now();
            abandoned = waiters.sweep(&abandoned);
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Returns the lease if it was granted to this candidate.
fn granted_to<'a>(state: &'a State, name: &LeaseName, candidate: &CandidateId) -> Option<&'a Arc<Lease>> {
    state
        .lease(name)
        .filter(|lease| matches!(&lease.renewed_by, RenewedBy::Candidacy(id, _) if id == candidate))
}
