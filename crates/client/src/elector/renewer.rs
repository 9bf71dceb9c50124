//! Renews a lease in the background until it is lost.
//!
//! Invariant: the [`LeaseGuard`] learns of each renewal before it is sent, and of each response by the sequence number of
//! its renewal. Late, duplicate and reordered responses therefore never extend the guard too far.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use regent_types::lease::{LeaseConfirmed, LeaseTokenBody};
use regent_types::{Code, FencingToken, LeaseName};

use super::schedule::RenewalSchedule;
use super::status::{LossReason, StatusCell};
use crate::guard::LeaseGuard;
use crate::request::{ApiRequest, RetryPolicy};
use crate::{Client, Error, clock};

/// Maximum number of renewals in flight. With the usual intervals and timeouts, a cluster that does not answer causes
/// about twenty.
const MAX_IN_FLIGHT: usize = 32;
/// Maximum timeout of a renewal. Nodes answer within 10 s.
const MAX_RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum timeout of a renewal, for short TTLs. A late response can still make a lapsed lease valid again.
const MIN_RENEWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Result of a renewal.
struct RenewalResult {
    server: usize,
    seq: u64,
    result: Result<LeaseConfirmed, Error>,
}

/// Background task that renews a lease. Dropping it cancels all renewals in flight.
pub(super) struct Renewer {
    client: Client,
    lease: LeaseName,
    token: FencingToken,
    guard: LeaseGuard,
    schedule: RenewalSchedule,
    status: Arc<StatusCell>,
    in_flight: FuturesUnordered<BoxFuture<'static, RenewalResult>>,
}

impl Renewer {
    pub(super) fn new(
        client: Client,
        lease: LeaseName,
        token: FencingToken,
        guard: LeaseGuard,
        status: Arc<StatusCell>,
    ) -> Self {
        Self {
            schedule: RenewalSchedule::new(client.server_count(), client.preferred()),
            client,
            lease,
            token,
            guard,
            status,
            in_flight: FuturesUnordered::new(),
        }
    }

    /// Renews the lease until it is lost.
    pub(super) async fn run(mut self) {
        loop {
            let now = clock::boot_ms();
            let valid = self.guard.is_valid(now);
            if !valid {
                self.status.set_lapsed();
            }
            let due = self.schedule.next_due(&self.guard);
            let may_send = self.in_flight.len() < MAX_IN_FLIGHT;
            if due <= now && may_send {
                self.send(now);
                continue;
            }
            let wake_at = match (may_send, valid) {
                (true, true) => Some(due.min(self.guard.valid_until())),
                (true, false) => Some(due),
                (false, true) => Some(self.guard.valid_until()),
                (false, false) => None,
            };
            let sleep = async {
                match wake_at {
                    Some(at) => tokio::time::sleep(Duration::from_millis(at.saturating_sub(now))).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(result) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    if let Some(reason) = self.handle(result) {
                        tracing::debug!(lease = %self.lease, token = %self.token, %reason, "lease lost");
                        self.guard.lost();
                        self.status.set_lost(reason);
                        return;
                    }
                }
                () = sleep => {}
            }
        }
    }

    fn send(&mut self, now: u64) {
        let seq = self.guard.record_sent(now);
        self.schedule.set_servers(self.client.server_count());
        let server = self.schedule.next_server(now, seq, &self.guard);
        let timeout =
            Duration::from_millis(self.guard.ttl_ms()).clamp(MIN_RENEWAL_TIMEOUT, MAX_RENEWAL_TIMEOUT);
        let client = self.client.clone();
        let request = ApiRequest::post(["leases", self.lease.as_str(), "renew"])
            .body(&LeaseTokenBody { token: self.token })
            .retry_policy(RetryPolicy::Idempotent);
        self.in_flight.push(Box::pin(async move {
            let result = match client.attempt(&request, server, None, timeout).await {
                Ok(response) => response.json(),
                Err(failure) => Err(failure.error),
            };
            RenewalResult { server, seq, result }
        }));
    }

    /// Handles the result of a renewal. Returns the reason if the lease is lost.
    fn handle(&mut self, renewal: RenewalResult) -> Option<LossReason> {
        let RenewalResult { server, seq, result } = renewal;
        let error = match result {
            Ok(confirmed) => {
                if self.guard.record_ack(seq, confirmed.ttl_ms) {
                    self.schedule.record_success(server, seq);
                    self.client.prefer(server);
                    self.status.ttl_ms.store(self.guard.ttl_ms(), Ordering::SeqCst);
                    self.status.set_valid(self.guard.valid_until());
                }
                return None;
            }
            Err(error) => error,
        };
        match error {
            Error::Problem(problem) if matches!(problem.code, Code::LeaseLost | Code::LeaseNotFound) => {
                Some(LossReason::NotHeld(problem))
            }
            Error::Problem(problem) if matches!(problem.code, Code::Forbidden | Code::Unauthenticated) => {
                Some(LossReason::Rejected(problem))
            }
            error => {
                tracing::debug!(lease = %self.lease, server, %error, "failed to renew lease; trying the next server");
                self.schedule.record_failure(server, clock::boot_ms());
                None
            }
        }
    }
}
