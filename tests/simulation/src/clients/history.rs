//! Recorded history of a run, as input for the checkers of `regent_history`.
//!
//! If a client gets no response, the result of its call is recorded as unknown, not as failed.

use std::collections::BTreeMap;

use regent_history::commands::Run;
use regent_history::fencing::{Grant, Use};
use regent_history::lease::Tenure;
use regent_history::register::Call;
use regent_history::watch::Watched;

/// History of a run. All times are simulated time.
#[derive(Default)]
pub struct History {
    /// Calls by register.
    pub registers: BTreeMap<String, Vec<Call>>,
    /// Tenures by lease.
    pub leases: BTreeMap<String, Vec<Tenure>>,
    /// Granted and accepted tokens by lease.
    pub tokens: BTreeMap<String, TokenHistory>,
    /// Events that each watcher received.
    pub watched: Vec<Watched>,
    /// Messages about watches that could not resume.
    pub not_resumed: Vec<String>,
    /// Idempotency key and name of each created session.
    pub sessions: Vec<(String, String)>,
    /// Number of sessions that a quota rejected.
    pub over_quota: u64,
    /// Messages about repeated requests with more than one effect.
    pub duplicates: Vec<String>,
    /// Messages about responses that the API does not allow.
    pub unexpected: Vec<String>,
    /// Starts of the handlers of custom actions, in their order.
    pub runs: Vec<Run>,
    /// Tokens of the leases that replicas have released in order.
    pub orderly_stops: Vec<u64>,
    /// Number of clients that have stopped.
    pub done: usize,
    /// Number of calls by result.
    pub results: BTreeMap<&'static str, u64>,
}

/// Tokens of one lease.
#[derive(Default)]
pub struct TokenHistory {
    /// Granted tokens.
    pub grants: Vec<Grant>,
    /// Accepted requests with their tokens.
    pub accepted: Vec<Use>,
}

impl History {
    /// Records that a holder knows since `known` that it was granted a token.
    pub fn granted(&mut self, lease: &str, to: &str, token: u64, known: u64) {
        let to = to.to_owned();
        let grant = Grant { to, token, known };
        self.tokens
            .entry(lease.to_owned())
            .or_default()
            .grants
            .push(grant);
    }

    /// Records that a request with a token, sent at `invoked`, was accepted.
    pub fn accepted(&mut self, lease: &str, by: String, token: u64, invoked: u64) {
        let used = Use { by, token, invoked };
        self.tokens
            .entry(lease.to_owned())
            .or_default()
            .accepted
            .push(used);
    }

    /// Returns the tenure of a holder under a token. Creates it if necessary.
    pub fn tenure(&mut self, lease: &str, holder: &str, token: u64) -> &mut Tenure {
        let tenures = self.leases.entry(lease.to_owned()).or_default();
        let known = tenures
            .iter()
            .position(|tenure| tenure.holder == holder && tenure.token == token);
        let index = known.unwrap_or_else(|| {
            tenures.push(Tenure {
                holder: holder.to_owned(),
                token,
                ..Tenure::default()
            });
            tenures.len() - 1
        });
        &mut tenures[index]
    }

    /// Ends all tenures of a holder after its process has exited.
    pub fn end_tenures(&mut self, holder: &str, now: u64) {
        for tenure in self.leases.values_mut().flatten() {
            if tenure.holder == holder {
                tenure.ended.get_or_insert(now);
            }
        }
    }
}

/// Converts the simulated time of a call for the checkers. Events of the same millisecond count as simultaneous, so
/// a call gets an earlier time than all responses of its millisecond.
pub fn call_time(now: u64) -> u64 {
    now * 2
}

/// Converts the simulated time of a response. See [`call_time`].
pub fn response_time(now: u64) -> u64 {
    now * 2 + 1
}
