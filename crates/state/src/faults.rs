//! Faults of rules that tests inject on purpose. `regent_faults` has those of a whole node.
//!
//! Only unit tests and the feature `testing` can set one. A process can also pretend to be the next version of the program, so
//! that upgrade tests need only one binary.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};

use regent_faults::Fault;
use regent_types::TemplateName;

const IS_ENABLED: bool = cfg!(any(test, feature = "testing"));

/// A rule panics after it has applied a template with this name, or while it ends a session with it.
#[cfg(any(test, feature = "testing"))]
pub const PANICKING_NAME: &str = "rule-panics";
/// Creating a template with this name simulates an operation of the next version.
const NEXT_LEVEL_TEMPLATE: &str = "next-level";

static NEXT_VERSION: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Fault of homes in this thread.
    pub static HOME_FAULT: Cell<Option<HomeFault>> = const { Cell::new(None) };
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

/// Returns true if this fault of homes is active.
pub fn breaks(fault: HomeFault) -> bool {
    let is_in_process =
        fault == HomeFault::ManifestsIgnored && regent_faults::seeded(Fault::ManifestsIgnored);
    IS_ENABLED && (is_in_process || HOME_FAULT.get() == Some(fault))
}

/// Makes this process pretend to be the next version, which supports one more feature level.
#[cfg(feature = "testing")]
pub fn be_next_version() {
    NEXT_VERSION.store(true, Ordering::SeqCst);
}

/// Returns true if this process pretends to be the next version.
pub fn is_next_version() -> bool {
    IS_ENABLED && NEXT_VERSION.load(Ordering::Relaxed)
}

/// Returns true if creating this template requires the next feature level.
pub fn needs_next_level(template: &TemplateName) -> bool {
    IS_ENABLED && template.as_str() == NEXT_LEVEL_TEMPLATE
}
