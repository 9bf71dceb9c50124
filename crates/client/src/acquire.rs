//! Acquires a lease: waits in its queue, over all servers.
//!
//! A wait is divided into requests of a few seconds, because a node that freezes must not consume the whole time.
//! Invariant: all requests of one wait have the same idempotency key and body. Any node then finds the position in the
//! queue, and a grant is returned again if its response was lost. Therefore, a wait with a limit is divided into equal
//! parts.

use std::time::{Duration, Instant};

use regent_dial::Backoff;
use regent_types::lease::{AcquireLease, LeaseGrant};
use regent_types::{Code, LeaseName};

use crate::request::ApiRequest;
use crate::retries::{INITIAL_BACKOFF, MAX_BACKOFF, MAX_ROUNDS_WITHOUT_CONNECTION};
use crate::send::{ATTEMPT_TIMEOUT, new_idempotency_key};
use crate::{Client, Error, clock};

/// Maximum time that one request waits at a node. The client leaves a frozen node only after this time and
/// [`RESPONSE_TIMEOUT`]. A shorter time would cause more requests of each candidate.
const MAX_REQUEST_WAIT: Duration = Duration::from_secs(5);
/// A node that reports a held lease before this part of the wait (1/2) does not queue the request. The client then
/// delays the next request.
const MIN_WAIT_PART: u32 = 2;
/// Remaining time below this part of a request's wait (1/20) counts as zero, because clocks are not exact.
const ROUNDING_PART: u32 = 20;
/// Timeout of the response after the wait of a request has ended. The node answers without contacting others, so a
/// later response means that it is frozen or has no leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Waits until the lease is granted.
    Forever,
    /// Waits up to this time. Zero sends one request that does not wait.
    AtMost(Duration),
}

/// A granted lease.
#[derive(Debug)]
pub(crate) struct AcquiredLease {
    pub(crate) grant: LeaseGrant,
    /// Time at which the successful request was sent, in milliseconds of [`clock::boot_ms`].
    pub(crate) sent_at: u64,
}

/// A request for a lease, with its position in the queue.
pub(crate) struct LeaseRequest<'a> {
    client: &'a Client,
    request: ApiRequest,
    /// The same request without a wait, which leaves the queue.
    leave_request: ApiRequest,
    idempotency_key: String,
    /// Wait of a single request; zero if the lease is requested once.
    request_wait: Duration,
    /// End of the wait.
    deadline: Option<Instant>,
    /// End of the retries if the cluster does not answer.
    retry_deadline: Option<Instant>,
}

impl<'a> LeaseRequest<'a> {
    /// Creates a request. Sends nothing yet.
    pub(crate) fn new(client: &'a Client, name: &LeaseName, holder: &str, ttl_ms: u64, wait: Wait) -> Self {
        let now = Instant::now();
        let (request_wait, deadline, retry_deadline) = match wait {
            Wait::Forever => (MAX_REQUEST_WAIT, None, None),
            Wait::AtMost(wait) => (
                equal_part(wait),
                Some(now + wait),
                Some(now + wait.max(client.timeout())),
            ),
        };
        let wait_ms = Some(
            request_wait
                .as_millis()
                .try_into()
                .expect("a request waits for a few seconds"),
        );
        let body = AcquireLease {
            holder: holder.to_owned(),
            ttl_ms,
            wait_ms: wait_ms.filter(|wait| *wait > 0),
        };
        let without_wait = AcquireLease {
            wait_ms: None,
            ..body.clone()
        };
        Self {
            client,
            request: ApiRequest::post(["leases", name.as_str(), "acquire"]).body(&body),
            leave_request: ApiRequest::post(["leases", name.as_str(), "acquire"]).body(&without_wait),
            idempotency_key: new_idempotency_key(),
            request_wait,
            deadline,
            retry_deadline,
        }
    }

    /// Waits for the lease. Dropping the future closes the connection, upon which the node removes the candidate from
    /// the queue.
    pub(crate) async fn acquire(self) -> Result<AcquiredLease, Error> {
        let count = self.client.server_count();
        let mut server = self.client.preferred();
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
        // Latest response which reported that another candidate holds the lease.
        let mut held: Option<Error> = None;
        let mut failed_servers = 0;
        let mut attempts_without_connection = 0;
        loop {
            let started = Instant::now();
            let sent_at = clock::boot_ms();
            let timeout = self.attempt_timeout(started, held.is_some());
            let failure = match self
                .client
                .attempt(&self.request, server, Some(&self.idempotency_key), timeout)
                .await
            {
                Ok(response) => {
                    self.client.prefer(server);
                    return Ok(AcquiredLease {
                        grant: response.json()?,
                        sent_at,
                    });
                }
                Err(failure) => failure,
            };
            let wait_is_over = self.deadline.is_some_and(|deadline| {
                deadline.saturating_duration_since(Instant::now()) <= self.request_wait / ROUNDING_PART
            });
            let overload_delay = failure.overload_delay();
            // The queue is full, or the cluster grants no leases yet after a restore.
            let is_temporarily_closed = matches!(failure.error.code(), Some(Code::Busy | Code::LeasesFrozen))
                && !self.request_wait.is_zero();
            if failure.error.code() == Some(Code::LeaseHeld) {
                if wait_is_over {
                    return self.leave_queue(server, failure.error).await;
                }
                self.client.prefer(server);
                held = Some(failure.error);
                failed_servers = 0;
                if started.elapsed() >= self.request_wait / MIN_WAIT_PART {
                    backoff.reset();
                    continue;
                }
            } else if failure.is_retryable || is_temporarily_closed {
                tracing::debug!(server, error = %failure.error, "failed to acquire lease; trying the next server");
                server = (server + 1) % count;
                failed_servers += 1;
                attempts_without_connection = if failure.connected {
                    0
                } else {
                    attempts_without_connection + 1
                };
                if attempts_without_connection == count && !self.request_wait.is_zero() {
                    tracing::warn!(error = %failure.error, "no node answers; retrying");
                }
                let no_server_runs = self.request_wait.is_zero()
                    && attempts_without_connection >= count * MAX_ROUNDS_WITHOUT_CONNECTION;
                // After the wait, asks each server once more, unless one has already reported the holder.
                let asked_all = failed_servers >= count && !self.request_wait.is_zero();
                match held.take() {
                    Some(held) if wait_is_over => return Err(held),
                    None if wait_is_over && asked_all => return Err(failure.error),
                    earlier => held = earlier,
                }
                if no_server_runs || self.retry_deadline.is_some_and(|end| Instant::now() >= end) {
                    return Err(failure.error);
                }
                if failed_servers % count != 0 && !is_temporarily_closed && overload_delay.is_none() {
                    continue; // without a delay, because the cluster keeps the position for two seconds only
                }
            } else {
                return Err(failure.error);
            }
            tokio::time::sleep(overload_delay.unwrap_or_else(|| backoff.next_delay())).await;
        }
    }

    /// Leaves the queue at the end of the wait. Otherwise the node would reserve the position for a retry, and delay
    /// the next candidate. Returns the lease if it was granted at the last moment.
    async fn leave_queue(&self, server: usize, held: Error) -> Result<AcquiredLease, Error> {
        if self.request_wait.is_zero() {
            return Err(held);
        }
        let sent_at = clock::boot_ms();
        let result = self
            .client
            .attempt(
                &self.leave_request,
                server,
                Some(&self.idempotency_key),
                RESPONSE_TIMEOUT,
            )
            .await;
        match result {
            Ok(response) => Ok(AcquiredLease {
                grant: response.json()?,
                sent_at,
            }),
            Err(_) => Err(held),
        }
    }

    /// Returns the timeout of an attempt that starts now.
    fn attempt_timeout(&self, now: Instant, known_to_be_held: bool) -> Duration {
        if self.request_wait.is_zero() {
            return ATTEMPT_TIMEOUT;
        }
        let full_timeout = self.request_wait + RESPONSE_TIMEOUT;
        match self.deadline {
            Some(deadline) => {
                let remaining = deadline.saturating_duration_since(now);
                let wait = if known_to_be_held {
                    remaining
                } else {
                    remaining.max(self.request_wait)
                };
                full_timeout.min(wait + RESPONSE_TIMEOUT)
            }
            None => full_timeout,
        }
    }
}

/// Divides a wait into equal parts of at most [`MAX_REQUEST_WAIT`] and returns their length.
fn equal_part(wait: Duration) -> Duration {
    let parts = wait.as_millis().div_ceil(MAX_REQUEST_WAIT.as_millis()).max(1);
    let part = wait.as_millis().div_ceil(parts);
    Duration::from_millis(u64::try_from(part).expect("a part is at most MAX_REQUEST_WAIT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_is_divided_into_equal_parts() {
        for (wait, part) in [
            (0, 0),
            (1, 1),
            (4_999, 4_999),
            (5_000, 5_000),
            (5_001, 2_501),
            (3_600_000, 5_000),
        ] {
            assert_eq!(
                equal_part(Duration::from_millis(wait)),
                Duration::from_millis(part),
                "{wait}"
            );
        }
    }
}
