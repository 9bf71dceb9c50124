//! Faults that tests inject on purpose.
//!
//! A test suite proves something only if it fails when an invariant is broken. Each fault here breaks one invariant of
//! the design. Only the feature `testing`, which releases never enable, can set one. Without it, [`seeded`]
//! is always false and the compiler removes the faulty branches. A process has at most one fault, set before it starts.
//!
//! The same feature provides small parts of change sets, and a time lapse, so that a test can let weeks pass.

use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};

const IS_ENABLED: bool = cfg!(feature = "testing");
const NONE: u8 = u8::MAX;
const DAY_MS: i64 = 86_400_000;

static SEEDED: AtomicU8 = AtomicU8::new(NONE);
static PART_BYTES: AtomicUsize = AtomicUsize::new(0);
static TIME_LAPSE: AtomicBool = AtomicBool::new(false);

/// An invariant that can be broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Fault {
    /// The log reports entries as durable before they are written.
    AcknowledgedBeforeSynced,
    /// A vote is granted but not persisted.
    VoteNotPersisted,
    /// A linearizable read returns the local state without asking the leader.
    StaleRead,
    /// A new leader keeps the lease clock of its previous leadership.
    LeaseClockLivesOn,
    /// A leader renews leases without confirming its leadership with a quorum.
    KeepaliveUnconfirmed,
    /// Lease expirations of a deposed leader are accepted.
    ForeignExpiry,
    /// Reports of superseded connections are accepted.
    EpochUnchecked,
    /// Idempotency keys are ignored.
    RetryAppliedTwice,
    /// Snapshots do not contain leases.
    SnapshotDropsTable,
    /// An exclusive session moves without waiting for the lease of its old machine.
    HostLeaseIgnored,
    /// An exclusive session counts as ended if its agent does not find it, also in another data folder.
    NotFoundTrusted,
    /// A restored cluster trusts its backup, and not the stores.
    ManifestsIgnored,
    /// A change set is installed on another state than its parent.
    ParentUnchecked,
    /// A later leadership appends a change set that an earlier one has evaluated.
    AppendedByAnyLeader,
    /// A rejection is answered before the sets on which it rests are committed.
    EarlyRefusal,
    /// A snapshot claims to cover the first parts of an incomplete change set.
    SnapshotBetweenParts,
    /// A linearizable read on the leader returns its draft.
    UncommittedRead,
    /// The sessions that an agent reports when it connects are ignored.
    SessionsNotAdopted,
    /// Commands that have waited for an agent are dropped when it connects.
    PendingCommandsLost,
    /// The end of a lease costs a command no attempt.
    AttemptsUncounted,
    /// A timeout ends a command that is handed out.
    TimedOutWhileOut,
    /// A cancel ends a command that is handed out.
    CancelledWhileOut,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 22] = [
        Self::AcknowledgedBeforeSynced,
        Self::VoteNotPersisted,
        Self::StaleRead,
        Self::LeaseClockLivesOn,
        Self::KeepaliveUnconfirmed,
        Self::ForeignExpiry,
        Self::EpochUnchecked,
        Self::RetryAppliedTwice,
        Self::SnapshotDropsTable,
        Self::HostLeaseIgnored,
        Self::NotFoundTrusted,
        Self::ManifestsIgnored,
        Self::ParentUnchecked,
        Self::AppendedByAnyLeader,
        Self::EarlyRefusal,
        Self::SnapshotBetweenParts,
        Self::UncommittedRead,
        Self::SessionsNotAdopted,
        Self::PendingCommandsLost,
        Self::AttemptsUncounted,
        Self::TimedOutWhileOut,
        Self::CancelledWhileOut,
    ];

    /// Returns the fault's name in environment variables.
    pub fn name(self) -> &'static str {
        match self {
            Self::AcknowledgedBeforeSynced => "acknowledged-before-synced",
            Self::VoteNotPersisted => "vote-not-persisted",
            Self::StaleRead => "stale-read",
            Self::LeaseClockLivesOn => "lease-clock-lives-on",
            Self::KeepaliveUnconfirmed => "keepalive-unconfirmed",
            Self::ForeignExpiry => "foreign-expiry",
            Self::EpochUnchecked => "epoch-unchecked",
            Self::RetryAppliedTwice => "retry-applied-twice",
            Self::SnapshotDropsTable => "snapshot-drops-table",
            Self::HostLeaseIgnored => "host-lease-ignored",
            Self::NotFoundTrusted => "not-found-trusted",
            Self::ManifestsIgnored => "manifests-ignored",
            Self::ParentUnchecked => "parent-unchecked",
            Self::AppendedByAnyLeader => "appended-by-any-leader",
            Self::EarlyRefusal => "early-refusal",
            Self::SnapshotBetweenParts => "snapshot-between-parts",
            Self::UncommittedRead => "uncommitted-read",
            Self::SessionsNotAdopted => "sessions-not-adopted",
            Self::PendingCommandsLost => "pending-commands-lost",
            Self::AttemptsUncounted => "attempts-uncounted",
            Self::TimedOutWhileOut => "timed-out-while-out",
            Self::CancelledWhileOut => "cancelled-while-out",
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        // Unrolled, this search costs LLVM 23 twice the time with each further fault: many minutes for twenty.
        let all = std::hint::black_box(&Self::ALL[..]);
        all.iter()
            .copied()
            .find(|fault| fault.name() == name)
            .ok_or_else(|| {
                let known: Vec<&str> = all.iter().map(|fault| fault.name()).collect();
                format!("there is no fault {name:?}; there are {}", known.join(", "))
            })
    }
}

/// Sets the fault of this process.
#[cfg(feature = "testing")]
pub fn seed(fault: Fault) {
    SEEDED.store(fault as u8, Ordering::SeqCst);
}

/// Returns true if this fault is active.
#[inline]
pub fn seeded(fault: Fault) -> bool {
    IS_ENABLED && SEEDED.load(Ordering::Relaxed) == fault as u8
}

/// Makes this process split change sets into parts of this size, so that small ones have several parts, too.
#[cfg(feature = "testing")]
pub fn set_part_bytes(bytes: usize) {
    PART_BYTES.store(bytes, Ordering::SeqCst);
}

/// Returns the size of parts, if a test has set one.
#[inline]
pub fn part_bytes() -> Option<usize> {
    let bytes = PART_BYTES.load(Ordering::Relaxed);
    (IS_ENABLED && bytes > 0).then_some(bytes)
}

/// Makes steps of the wall clocks by more than a day count as time that has passed. A correction would move all deadlines.
#[cfg(feature = "testing")]
pub fn start_time_lapse() {
    TIME_LAPSE.store(true, Ordering::SeqCst);
}

/// Returns true if a step of the wall clocks counts as time that has passed.
#[inline]
pub fn is_time_lapse(step_ms: i64) -> bool {
    IS_ENABLED && TIME_LAPSE.load(Ordering::Relaxed) && step_ms > DAY_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_parsed_from_their_names() {
        for fault in Fault::ALL {
            assert_eq!(fault.name().parse(), Ok(fault));
        }
        assert!(
            "no-such-fault"
                .parse::<Fault>()
                .unwrap_err()
                .contains("stale-read")
        );
    }
}
