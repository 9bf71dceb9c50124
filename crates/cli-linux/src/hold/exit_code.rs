//! Exit codes of `regent lease hold` besides those of its program. 126 and 127 are the same as for `env(1)`.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

/// Another candidate held the lease for all of `--wait`.
pub(super) const LEASE_HELD: u8 = 123;
/// The lease was lost, so the program was stopped.
pub(super) const LEASE_LOST: u8 = 124;
/// `hold` itself failed, or no node responded in time.
pub(super) const HOLD_FAILED: u8 = 125;
/// The program cannot be executed.
pub(super) const NOT_EXECUTABLE: u8 = 126;
/// The program does not exist.
pub(super) const NOT_FOUND: u8 = 127;

/// Returns the exit code for a process that a signal ended, as shells do.
pub(super) fn for_signal(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Returns the exit code for a program that ended with this status.
pub(super) fn for_status(status: ExitStatus) -> u8 {
    match status.code() {
        Some(code) => u8::try_from(code).unwrap_or(u8::MAX),
        None => for_signal(status.signal().unwrap_or_default()),
    }
}
