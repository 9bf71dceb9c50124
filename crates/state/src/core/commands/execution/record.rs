//! The part of a custom command that says how it may be executed, and what has happened so far.

use arcstr::ArcStr;
use regent_types::ReplicaName;
use regent_types::command::CommandStatus;
use serde::{Deserialize, Serialize};

use crate::limits::DEFAULT_MAX_ATTEMPTS;
use crate::time::{Correct, Correction, Deadline, Timestamp};

/// Limits and history of a custom command.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Execution {
    /// Limits that the sender has set.
    pub limits: ExecutionLimits,
    /// Time at which an operator last queued it again.
    pub retried_at: Option<Timestamp>,
    /// The first run and the last ones, oldest first, without the current one.
    pub earlier_runs: Vec<EndedRun>,
    /// Attempts of the runs that were retried automatically.
    pub earlier_attempts: u32,
    /// End of the timeout, from the first hand-out on.
    pub timeout_at: Option<Deadline>,
    /// True if an attempt of the current run has ended without a report.
    pub may_have_run: bool,
    /// Request to stop the current run.
    pub stop: Option<Stop>,
    /// Last attempt of the current run.
    pub attempt: Attempt,
}

impl Execution {
    /// Returns the number of attempts after which it fails.
    pub fn max_attempts(&self) -> u32 {
        self.limits.max_attempts.unwrap_or(DEFAULT_MAX_ATTEMPTS)
    }

    /// Returns the bytes that it has outside of this struct.
    pub(crate) fn heap_bytes(&self) -> usize {
        let runs = self.earlier_runs.iter();
        let runs: usize = runs.map(|run| size_of::<EndedRun>() + run.error.len()).sum();
        let progress = self.attempt.progress.as_ref();
        runs + progress.map_or(0, |(progress, _)| progress.message.len())
    }
}

impl Correct for Execution {
    fn correct(&mut self, correction: Correction) {
        self.retried_at.correct(correction);
        self.timeout_at.correct(correction);
        for run in &mut self.earlier_runs {
            run.sent_at.correct(correction);
            run.ended_at.correct(correction);
        }
        if let Some(stop) = &mut self.stop {
            stop.at.correct(correction);
        }
        if let Some((_, at)) = &mut self.attempt.progress {
            at.correct(correction);
        }
    }
}

/// Limits that the sender of a custom command can set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecutionLimits {
    /// Time from the first hand-out until a stop is requested, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// See [`Execution::max_attempts`].
    pub max_attempts: Option<u32>,
}

/// A hand-out under one lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// Holder of the lease. `None` for an agent without a replica name.
    pub replica: Option<ReplicaName>,
    /// True if that holder has acknowledged it.
    pub is_acknowledged: bool,
    /// Its last progress, with the time at which that was stored.
    pub progress: Option<(Progress, Timestamp)>,
}

/// Progress that a handler has reported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Text for users.
    pub message: ArcStr,
    /// 0 to 100.
    pub percent: Option<u8>,
}

/// A request to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    /// Cause of the request.
    pub cause: StopCause,
    /// Time of the request.
    pub at: Timestamp,
}

/// Cause of a request to stop. Its text begins the error of the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[allow(missing_docs, reason = "the texts say everything")]
pub enum StopCause {
    #[display("cancelled by its sender")]
    Sender,
    #[display("cancelled by an operator")]
    Operator,
    #[display("expired")]
    Expiry,
    #[display("timed out")]
    Timeout,
}

/// An earlier run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedRun {
    /// Number of the run, from 1.
    pub run: u32,
    /// Its final status.
    pub ending: RunEnding,
    /// Number of its attempts.
    pub attempts: u32,
    /// Replica of its last attempt.
    pub replica: Option<ReplicaName>,
    /// Start of its error, or the reason of its cancellation. May be empty.
    pub error: ArcStr,
    /// Time at which it was last sent.
    pub sent_at: Option<Timestamp>,
    /// Time of its end.
    pub ended_at: Timestamp,
}

/// Final status of a run that another one can follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they are the states of a command")]
pub enum RunEnding {
    Failed,
    Cancelled,
    Expired,
}

impl From<RunEnding> for CommandStatus {
    fn from(ending: RunEnding) -> Self {
        match ending {
            RunEnding::Failed => Self::Failed,
            RunEnding::Cancelled => Self::Cancelled,
            RunEnding::Expired => Self::Expired,
        }
    }
}
