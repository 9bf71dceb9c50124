//! Decides after each failed attempt whether a call continues, and which error it returns. Requests, downloads and streams all
//! use it. A call makes several rounds over the servers, because one URL may be a proxy for several nodes.
//!
//! Invariant: a request is repeated only if the cluster cannot apply it twice. That is the case if the earlier attempts were certainly
//! not applied (no connection, 503), if the request is idempotent, or if it carries an idempotency key.

use std::time::{Duration, Instant};

use regent_dial::Backoff;
use regent_types::{Code, Problem};

use crate::{Client, Error};

/// No retry starts in the last part (1/20) of a call's timeout. It would probably time out, and replace the cluster's answer
/// by an unknown outcome.
const MIN_ATTEMPT_PART: u32 = 20;
/// Gives up after this number of consecutive rounds in which no server accepted a connection.
pub(crate) const MAX_ROUNDS_WITHOUT_CONNECTION: usize = 4;
/// Maximum delay after the first round over all servers. Doubles with each round.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum delay between later rounds.
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// A failed attempt on one server.
pub(crate) struct AttemptError {
    pub(crate) error: Error,
    /// True if another attempt may succeed.
    pub(crate) is_retryable: bool,
    /// True if the cluster may have applied the request.
    pub(crate) maybe_applied: bool,
    /// True if the server accepted the connection. With TLS 1.3, a server rejects a missing client certificate only
    /// after the connection is established; that counts as not connected. A pending lookup of its name counts as connected, because
    /// the server may well run.
    pub(crate) connected: bool,
}

impl AttemptError {
    /// Returns the delay that an overloaded cluster asks for, plus up to as much again, so that its clients do not return together.
    /// It holds for all servers, because they have one leader.
    pub(crate) fn overload_delay(&self) -> Option<Duration> {
        let asked = self.error.problem()?.retry_after()?;
        Some(asked.mul_f64(rand::random_range(1.0..2.0)))
    }

    /// Ranks errors by how much they tell the user.
    pub(crate) fn usefulness(&self) -> u8 {
        match self.error.code() {
            _ if self.error.tls_failure().is_some() => 2,
            _ if !self.connected => 0,
            None => 1,
            // These describe only the node that answered.
            Some(Code::NotServing) => 3,
            Some(Code::NoLeader | Code::NoQuorum) => 4,
            Some(_) => 5,
        }
    }
}

/// Consequence of a request that arrives twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It changes nothing, so its outcome is never unknown.
    None,
    /// It is applied once.
    Once,
    /// It is applied twice.
    Repeated,
}

/// The failed attempts of one call.
pub(crate) struct Retries<'a> {
    client: &'a Client,
    effect: Effect,
    started: Instant,
    timeout: Duration,
    first: usize,
    attempts: usize,
    /// Attempts that are made after any temporary error, however long they take.
    min_attempts: usize,
    attempts_without_connection: usize,
    backoff: Backoff,
    maybe_applied: bool,
    /// The most useful failure of the last round, with the number of its attempt.
    best: Option<(usize, AttemptError)>,
}

impl<'a> Retries<'a> {
    pub(crate) fn new(client: &'a Client, effect: Effect) -> Self {
        Self {
            client,
            effect,
            started: Instant::now(),
            timeout: client.timeout(),
            first: client.preferred(),
            attempts: 0,
            min_attempts: 1,
            attempts_without_connection: 0,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            maybe_applied: false,
            best: None,
        }
    }

    /// Asks each server at least once. One attempt can outlast the call's timeout, and each node has its own limit of streams.
    pub(crate) fn of_stream(client: &'a Client, effect: Effect) -> Self {
        Self {
            min_attempts: client.server_count(),
            ..Self::new(client, effect)
        }
    }

    /// Adds the time for which a healthy server waits to the timeout of the call.
    pub(crate) fn extended_by(mut self, wait: Duration) -> Self {
        self.timeout = self.timeout.saturating_add(wait);
        self
    }

    /// Returns the server of the next attempt.
    pub(crate) fn server(&self) -> usize {
        (self.first + self.attempts) % self.client.server_count()
    }

    pub(crate) fn remaining_time(&self) -> Duration {
        self.timeout.saturating_sub(self.started.elapsed())
    }

    /// Returns true if the cluster may have applied one of the failed attempts.
    pub(crate) fn maybe_applied(&self) -> bool {
        self.maybe_applied
    }

    /// Records a failure on this number of servers. Waits until the next attempt is due, or returns the error of the call.
    pub(crate) async fn failed(&mut self, failure: AttemptError, servers: usize) -> Result<(), Error> {
        let count = self.client.server_count();
        self.attempts += servers;
        self.maybe_applied |= failure.maybe_applied && self.effect != Effect::None;
        self.attempts_without_connection = if failure.connected {
            0
        } else {
            self.attempts_without_connection + servers
        };
        let is_temporary = failure.is_retryable || failure.error.is_retryable();
        if !is_temporary || (self.maybe_applied && self.effect == Effect::Repeated) {
            return Err(with_outcome_of_all_attempts(failure.error, self.maybe_applied));
        }
        tracing::debug!(attempts = self.attempts, error = %failure.error, "attempt failed");

        let overload_delay = failure.overload_delay();
        let (number, best) = match self.best.take() {
            Some((number, earlier))
                if number + count > self.attempts && earlier.usefulness() > failure.usefulness() =>
            {
                (number, earlier)
            }
            Some(_) | None => (self.attempts, failure),
        };
        let delay = if let Some(delay) = overload_delay {
            delay
        } else if self.attempts.is_multiple_of(count) {
            self.backoff.next_delay()
        } else {
            Duration::ZERO
        };
        let has_time = self.remaining_time() > delay + self.client.timeout() / MIN_ATTEMPT_PART;
        let has_servers = self.attempts_without_connection < count * MAX_ROUNDS_WITHOUT_CONNECTION;
        let may_succeed = best.is_retryable && has_time && has_servers;
        if !may_succeed && self.attempts >= self.min_attempts {
            return Err(with_outcome_of_all_attempts(best.error, self.maybe_applied));
        }
        self.best = Some((number, best));
        tokio::time::sleep(delay).await;
        Ok(())
    }
}

/// Adjusts the error of the last attempt: it may report that nothing was applied although an earlier attempt was.
fn with_outcome_of_all_attempts(error: Error, maybe_applied: bool) -> Error {
    match error {
        Error::Unreachable { servers, source, .. } => Error::Unreachable {
            servers,
            maybe_applied,
            source,
        },
        Error::Problem(problem) if maybe_applied && matches!(problem.status, 429 | 503) => {
            Error::Problem(Box::new(Problem {
                request_id: problem.request_id.clone(),
                ..Problem::new(
                    Code::OutcomeUnknown,
                    format!(
                        "an earlier attempt may have been applied; the last one failed: {}",
                        problem.detail
                    ),
                )
            }))
        }
        other => other,
    }
}
