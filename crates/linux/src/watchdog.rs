//! Parts that the watchdogs of `lease hold` and of exclusive sessions share, and the protocol between the watchdog of a
//! session (`regent internal guard`) and the runtime that starts it.
//!
//! The watchdog of a session reports only through its exit code, because a write could block. It exits with the code of its
//! child, or with 128 plus the number of the child's signal. The constants below are the exceptions. They use the signals 32
//! and 33, which the C library reserves. A child that exits with one of these codes is reported with 255.

mod plan;
mod timer;

pub use plan::{Action, Event, KillSchedule, LEFTOVER_GRACE_MS, Plan};
pub use timer::KillTimer;

/// Exit code after SIGKILL has ended the child. The usual 137 means that SIGKILL has ended the watchdog.
pub const CHILD_KILLED: u8 = 160;
/// Exit code after the watchdog has stopped the session, or has refused to start it.
pub const FENCED: u8 = 161;
/// Start of the line that the watchdog, or another wrapper in a container, prints if it has started nothing.
pub const START_ERROR: &str = "regent: cannot start the program: ";

/// Argument for a watchdog in a container, whose parent is the init and whose child is the program.
pub const IN_CONTAINER: &str = "container";
/// Argument for a watchdog outside of a sandbox, whose child is bwrap.
pub const ABOVE_SANDBOX: &str = "sandbox";
