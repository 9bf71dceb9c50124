//! State of the connection to a node: the answer to `hello`, heartbeats, and the timeout of pings.
//!
//! Invariant: the agent leaves a node that does not answer `hello` within [`WELCOME_TIMEOUT`], and a node that sends
//! nothing after a ping. It does so early enough to renew its lease through another node.

use crate::clock::Millis;

/// Timeout for the answer to `hello`. Equals the node's deadline for a write.
const WELCOME_TIMEOUT: Millis = 10_000;
/// Timeout for the answer to the ping of a heartbeat, in tenths of the heartbeat interval. A node that is too busy to read
/// still sends its own ping once per interval.
const PING_TIMEOUT_TENTHS: u64 = 12;
/// Lower bound of that timeout, because a busy node may answer late.
const MIN_PING_TIMEOUT: Millis = 1_500;
/// Lower bound of the heartbeat interval that a node can request.
const MIN_HEARTBEAT_INTERVAL: Millis = 100;
/// Upper bound of the heartbeat interval. The timeout of a ping depends on it.
const MAX_HEARTBEAT_INTERVAL: Millis = 3_600_000;

/// State of the connection to a node.
#[derive(Debug)]
pub(crate) enum Liveness {
    Disconnected,
    /// `hello` was sent, `welcome` has not arrived.
    AwaitingWelcome {
        since: Millis,
    },
    Welcomed(Heartbeats),
}

#[derive(Debug)]
pub(crate) struct Heartbeats {
    interval: Millis,
    next: Millis,
    last_traffic: Millis,
    /// Time by which the node must send something, because a ping is unanswered.
    answer_deadline: Option<Millis>,
    /// When `hello` was sent again after a takeover. `None` once it is answered.
    second_hello_at: Option<Millis>,
}

/// Action that is due on a connection.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    SendHeartbeat,
    /// The node is unreachable, for this reason.
    Reconnect(String),
}

impl Liveness {
    /// Returns whether the node has answered `hello`.
    pub(crate) fn is_welcomed(&self) -> bool {
        matches!(self, Self::Welcomed(_))
    }

    /// Returns whether a `hello` is unanswered.
    pub(crate) fn awaits_welcome(&self) -> bool {
        match self {
            Self::Disconnected => false,
            Self::AwaitingWelcome { .. } => true,
            Self::Welcomed(heartbeats) => heartbeats.second_hello_at.is_some(),
        }
    }

    /// Handles `welcome`. Returns the heartbeat interval, which is the requested one within its bounds.
    pub(crate) fn welcomed(&mut self, now: Millis, requested_interval: Millis) -> Millis {
        let interval = requested_interval.clamp(MIN_HEARTBEAT_INTERVAL, MAX_HEARTBEAT_INTERVAL);
        *self = Self::Welcomed(Heartbeats {
            interval,
            next: now + interval,
            last_traffic: now,
            answer_deadline: None,
            second_hello_at: None,
        });
        interval
    }

    /// Records that `hello` was sent again after a takeover.
    pub(crate) fn second_hello_sent(&mut self, now: Millis) {
        if let Self::Welcomed(heartbeats) = self {
            heartbeats.second_hello_at = Some(now);
            heartbeats.answer_deadline = None;
        }
    }

    /// Records traffic from the node.
    pub(crate) fn record_traffic(&mut self, now: Millis) {
        if let Self::Welcomed(heartbeats) = self {
            heartbeats.last_traffic = now;
            heartbeats.answer_deadline = None;
        }
    }

    /// Records a ping that the node must answer within `timeout`.
    pub(crate) fn record_ping(&mut self, now: Millis, timeout: Millis) {
        if let Self::Welcomed(heartbeats) = self {
            heartbeats.record_ping(now, timeout);
        }
    }

    /// Returns the action that is due. Schedules the next heartbeat if one is due.
    pub(crate) fn tick(&mut self, now: Millis) -> Due {
        match self {
            Self::AwaitingWelcome { since } if now >= *since + WELCOME_TIMEOUT => {
                Due::Reconnect("timed out waiting for welcome".to_owned())
            }
            Self::Disconnected | Self::AwaitingWelcome { .. } => Due::Nothing,
            Self::Welcomed(heartbeats) => heartbeats.tick(now),
        }
    }

    /// Returns the latest time for the next call of [`Liveness::tick`].
    pub(crate) fn next_tick(&self) -> Option<Millis> {
        match self {
            Self::Disconnected => None,
            Self::AwaitingWelcome { since } => Some(since + WELCOME_TIMEOUT),
            Self::Welcomed(heartbeats) => {
                let welcome = heartbeats.second_hello_at.map(|sent| sent + WELCOME_TIMEOUT);
                [Some(heartbeats.next), heartbeats.answer_deadline, welcome]
                    .into_iter()
                    .flatten()
                    .min()
            }
        }
    }
}

impl Heartbeats {
    fn tick(&mut self, now: Millis) -> Due {
        if self.answer_deadline.is_some_and(|deadline| now >= deadline) {
            let silent = now.saturating_sub(self.last_traffic);
            return Due::Reconnect(format!("received nothing for {silent} ms"));
        }
        if self
            .second_hello_at
            .is_some_and(|sent| now >= sent + WELCOME_TIMEOUT)
        {
            return Due::Reconnect("timed out waiting for welcome after the takeover".to_owned());
        }
        if now < self.next {
            return Due::Nothing;
        }
        // Counts from now, so that a suspended agent does not send missed heartbeats in a burst.
        self.next = now + self.interval;
        self.record_ping(
            now,
            (self.interval * PING_TIMEOUT_TENTHS / 10).max(MIN_PING_TIMEOUT),
        );
        Due::SendHeartbeat
    }

    fn record_ping(&mut self, now: Millis, timeout: Millis) {
        // The node reads nothing while it handles `hello`.
        if self.second_hello_at.is_none() {
            let deadline = now + timeout;
            self.answer_deadline = Some(
                self.answer_deadline
                    .map_or(deadline, |earlier| earlier.min(deadline)),
            );
        }
    }
}
