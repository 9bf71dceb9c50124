//! Status of a leadership, shared between its owner and the task that renews it.

use std::sync::atomic::{AtomicU64, Ordering};

use regent_types::Problem;
use tokio::sync::watch;

/// Status of a [`Leadership`](super::Leadership).
#[derive(Debug, Clone, PartialEq)]
pub enum LeadershipStatus {
    /// The program is the leader and can act.
    Valid {
        /// Time at which the leadership lapses if no further renewal succeeds, in milliseconds of [`crate::clock::boot_ms`].
        until: u64,
    },
    /// No renewal was acknowledged in time, so the program must not act. The renewals continue. The leadership becomes
    /// valid again, with the same token, if one succeeds before another candidate receives the lease.
    Lapsed,
    /// The leadership has ended permanently.
    Lost(LossReason),
}

/// Reason for the end of a [`Leadership`](super::Leadership).
#[derive(Debug, Clone, PartialEq, derive_more::Display)]
pub enum LossReason {
    /// The lease expired or was revoked.
    NotHeld(Box<Problem>),
    /// The caller has no permission to renew the lease, for example because its API token was revoked.
    Rejected(Box<Problem>),
    /// The program called [`Leadership::resign`](super::Leadership::resign) or dropped the [`Leadership`](super::Leadership).
    #[display("the leader resigned")]
    Resigned,
}

/// Status that the background task writes and the [`Leadership`](super::Leadership) reads.
#[derive(Debug)]
pub(super) struct StatusCell {
    /// End of the validity; 0 if the leadership is lost.
    pub(super) valid_until: AtomicU64,
    /// TTL according to the last response.
    pub(super) ttl_ms: AtomicU64,
    pub(super) changes: watch::Sender<LeadershipStatus>,
}

impl StatusCell {
    /// Extends the validity, unless the leadership is lost.
    pub(super) fn set_valid(&self, until: u64) {
        // Writes the atomic under the lock of the channel, so that a renewal cannot overwrite a concurrent loss.
        self.changes.send_if_modified(|status| {
            if matches!(status, LeadershipStatus::Lost(_)) {
                return false;
            }
            self.valid_until.store(until, Ordering::SeqCst);
            *status = LeadershipStatus::Valid { until };
            true
        });
    }

    /// Reports that the validity has ended.
    pub(super) fn set_lapsed(&self) {
        self.changes.send_if_modified(|status| {
            let was_valid = matches!(status, LeadershipStatus::Valid { .. });
            if was_valid {
                *status = LeadershipStatus::Lapsed;
            }
            was_valid
        });
    }

    /// Ends the leadership permanently. Later calls do not change the reason.
    pub(super) fn set_lost(&self, reason: LossReason) {
        self.changes.send_if_modified(|status| {
            self.valid_until.store(0, Ordering::SeqCst);
            let is_first = !matches!(status, LeadershipStatus::Lost(_));
            if is_first {
                *status = LeadershipStatus::Lost(reason);
            }
            is_first
        });
    }
}
