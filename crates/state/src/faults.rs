//! Faults that tests inject on purpose.
//!
//! A test suite proves something only if it fails when an invariant is broken. Each fault here breaks one invariant of
//! the design. Faults are compiled only with the feature `testing`, which releases never enable. Without it, [`seeded`]
//! is always false and the compiler removes the faulty branches. A process has at most one fault, set before it starts.
//!
//! The same feature lets a process pretend to be the next version of the program, so that upgrade tests need only one
//! binary. It also provides a time lapse, so that a test can let weeks pass.

use std::fmt;
use std::str::FromStr;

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
    /// [`HomeFault::ManifestsIgnored`], for a whole process.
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
}

/// A promise about files that can be broken. Only the model tests of homes set these faults, each for one thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeFault {
    /// A session is placed without regard to its persistent home.
    PlacedAnywhere,
    /// A stop deletes the home of the session that had the name before.
    DeletedByName,
    /// A session takes over the home of an ended one with another template.
    TakenOverByName,
    /// Two stores count as two copies although they are on one machine.
    MachinesIgnored,
    /// Whatever is on the disk of an agent counts as the newest state.
    AnyFolderTrusted,
    /// A revert pushes the oldest save out of the history.
    RevertShortensHistory,
    /// A restored cluster trusts its backup.
    ManifestsIgnored,
    /// A home whose saves fail or hang counts as protected.
    AgeIgnored,
    /// The failure tolerance, second copies and rotations do not ask whether the disks have room.
    RoomIgnored,
    /// A store deletes a repository from which a fork is still taking files.
    BaseDeletedEarly,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 19] = [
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
        Self::ALL
            .into_iter()
            .find(|fault| fault.name() == name)
            .ok_or_else(|| {
                let known: Vec<&str> = Self::ALL.iter().map(|fault| fault.name()).collect();
                format!("there is no fault {name:?}; there are {}", known.join(", "))
            })
    }
}

#[cfg(any(test, feature = "testing"))]
mod seeding {
    use std::cell::Cell;
    use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};

    use regent_types::TemplateName;

    use super::{Fault, HomeFault};

    /// A rule panics after it has applied a template with this name, or while it ends a session with it.
    pub const PANICKING_NAME: &str = "rule-panics";

    /// Creating a template with this name simulates an operation of the next version.
    const NEXT_LEVEL_TEMPLATE: &str = "next-level";
    const NONE: u8 = u8::MAX;
    const DAY_MS: i64 = 86_400_000;
    static SEEDED: AtomicU8 = AtomicU8::new(NONE);
    static NEXT_VERSION: AtomicBool = AtomicBool::new(false);
    static PART_BYTES: AtomicUsize = AtomicUsize::new(0);
    static TIME_LAPSE: AtomicBool = AtomicBool::new(false);

    /// Sets the fault of this process.
    pub fn seed(fault: Option<Fault>) {
        SEEDED.store(fault.map_or(NONE, |fault| fault as u8), Ordering::SeqCst);
    }

    /// Returns true if this fault is active.
    pub fn seeded(fault: Fault) -> bool {
        SEEDED.load(Ordering::Relaxed) == fault as u8
    }

    thread_local! {
        /// Fault of homes in this thread.
        pub static HOME_FAULT: Cell<Option<HomeFault>> = const { Cell::new(None) };
    }

    /// Returns true if this fault of homes is active.
    pub fn breaks(fault: HomeFault) -> bool {
        let is_in_process = fault == HomeFault::ManifestsIgnored && seeded(Fault::ManifestsIgnored);
        is_in_process || HOME_FAULT.get() == Some(fault)
    }

    /// Makes this process split change sets into parts of this size, so that small ones have several parts, too.
    pub fn set_part_bytes(bytes: usize) {
        PART_BYTES.store(bytes, Ordering::SeqCst);
    }

    /// Returns the size of parts, if a test has set one.
    pub fn part_bytes() -> Option<usize> {
        Some(PART_BYTES.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Makes steps of the wall clocks by more than a day count as time that has passed. A correction would move all deadlines.
    pub fn start_time_lapse() {
        TIME_LAPSE.store(true, Ordering::SeqCst);
    }

    /// Returns true if a step of the wall clocks counts as time that has passed.
    pub fn is_time_lapse(step_ms: i64) -> bool {
        TIME_LAPSE.load(Ordering::Relaxed) && step_ms > DAY_MS
    }

    /// Makes this process pretend to be the next version, which supports one more feature level.
    pub fn be_next_version() {
        NEXT_VERSION.store(true, Ordering::SeqCst);
    }

    /// Returns true if this process pretends to be the next version.
    pub fn is_next_version() -> bool {
        NEXT_VERSION.load(Ordering::Relaxed)
    }

    /// Returns true if creating this template requires the next feature level.
    pub fn needs_next_level(template: &TemplateName) -> bool {
        template.as_str() == NEXT_LEVEL_TEMPLATE
    }
}

#[cfg(any(test, feature = "testing"))]
pub use seeding::{
    HOME_FAULT, PANICKING_NAME, be_next_version, breaks, is_next_version, is_time_lapse, needs_next_level,
    part_bytes, seed, seeded, set_part_bytes, start_time_lapse,
};

/// Returns true if this fault of homes is active: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn breaks(_: HomeFault) -> bool {
    false
}

/// Returns the size of parts, if a test has set one: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn part_bytes() -> Option<usize> {
    None
}

/// Returns true if this fault is active: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn seeded(_: Fault) -> bool {
    false
}

/// Returns true if a step of the wall clocks counts as time that has passed: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn is_time_lapse(_: i64) -> bool {
    false
}

/// Returns true if this process pretends to be the next version: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn is_next_version() -> bool {
    false
}

/// Returns true if creating this template requires the next feature level: never in this build.
#[cfg(not(any(test, feature = "testing")))]
#[inline]
pub const fn needs_next_level(_: &regent_types::TemplateName) -> bool {
    false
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
