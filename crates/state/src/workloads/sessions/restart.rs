//! The restart policy: whether and when a program starts again after an exit.

use std::sync::Arc;

use crate::limits::{DEFAULT_MAX_RESTARTS, RESTART_RESET_MS, restart_backoff};
use crate::record::{Exit, History, RestartPolicy, Session, SessionOptions, SessionState, Timestamp};

/// Consequence of an exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// Start again after this many milliseconds.
    After(u64),
    /// The policy does not cover the exit.
    End,
    /// The program has failed too often.
    GiveUp,
}

/// Decides about an exit.
pub(super) fn decide(options: &SessionOptions, failed: bool, history: &History) -> Decision {
    let is_covered = match options.restart.unwrap_or(RestartPolicy::Never) {
        RestartPolicy::Never => false,
        RestartPolicy::OnFailure => failed,
        RestartPolicy::Always => true,
    };
    if !is_covered {
        Decision::End
    } else if failed && history.failures_in_a_row() >= options.max_restarts.unwrap_or(DEFAULT_MAX_RESTARTS) {
        Decision::GiveUp
    } else {
        Decision::After(restart_backoff(history.restarts_in_a_row))
    }
}

impl History {
    /// Returns the number of restarts since the program has last run for long, or has exited with 0.
    pub(super) fn failures_in_a_row(&self) -> u32 {
        self.restarts_in_a_row
            .saturating_sub(self.restarts_at_last_success)
    }

    /// Resets the backoff, and the count of failures that `maxRestarts` limits.
    pub(super) fn reset_backoff(&mut self) {
        self.restarts_in_a_row = 0;
        self.restarts_at_last_success = 0;
    }
}

/// Returns true if the program has been ready for so long that earlier restarts no longer count.
pub(super) fn has_run_long(state: &SessionState, now: Timestamp) -> bool {
    matches!(state, SessionState::Running { since, is_ready: true } if since.plus(RESTART_RESET_MS) <= now)
}

/// Resets the backoff and the count of failures after a run that did not end with an exit, for example by a move.
pub(super) fn forget_failures(session: &mut Session) {
    if let Some(history) = &mut session.history {
        Arc::make_mut(history).reset_backoff();
    }
}

/// Counts a new start of a program that has not exited by itself. It does not count against `maxRestarts`.
pub(super) fn count(session: &mut Session) {
    let history = Arc::make_mut(session.history.get_or_insert_default());
    history.restarts = history.restarts.saturating_add(1);
}

pub(super) fn set_exit(session: &mut Session, exit: Exit) {
    Arc::make_mut(session.history.get_or_insert_default()).exit = Some(exit);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(policy: RestartPolicy) -> SessionOptions {
        SessionOptions {
            restart: Some(policy),
            ..SessionOptions::default()
        }
    }

    fn decide(options: &SessionOptions, failed: bool, restarts_in_a_row: u32) -> Decision {
        super::decide(
            options,
            failed,
            &History {
                restarts_in_a_row,
                ..History::default()
            },
        )
    }

    #[test]
    fn backoff_doubles_up_to_a_minute_and_ends_after_ten_restarts() {
        let decide = |in_a_row| decide(&with(RestartPolicy::OnFailure), true, in_a_row);
        let seconds = [0, 1, 2, 4, 8, 16, 32, 60, 60, 60];
        for (in_a_row, seconds) in (0..).zip(seconds) {
            assert_eq!(decide(in_a_row), Decision::After(seconds * 1_000));
        }
        assert_eq!(decide(10), Decision::GiveUp);
    }

    #[test]
    fn only_always_restarts_after_success_and_never_gives_up_on_it() {
        assert_eq!(decide(&SessionOptions::default(), true, 0), Decision::End);
        assert_eq!(decide(&with(RestartPolicy::OnFailure), false, 0), Decision::End);
        assert_eq!(
            decide(&with(RestartPolicy::Always), false, 99),
            Decision::After(60_000)
        );
    }
}
