//! Reads the clocks of the operating system. No other module does.
//!
//! Timeouts within a node use `tokio::time::Instant`. The clocks here are for values that must advance while
//! the machine is suspended (leases) and for wall clock time. A simulation replaces them, so that each
//! simulated machine has its own clock.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A reading of both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Clocks {
    /// Milliseconds since an arbitrary moment. Advances while the machine is suspended.
    pub boot_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

static SIMULATED: OnceLock<fn() -> Clocks> = OnceLock::new();

/// Replaces the clocks of this process by `read`.
///
/// # Panics
/// The clocks were already replaced. Two simulations in one process would read each other's clocks.
#[doc(hidden)]
pub fn simulate(read: fn() -> Clocks) {
    assert!(
        SIMULATED.set(read).is_ok(),
        "the clocks of a process can only be replaced once"
    );
}

/// Returns the milliseconds since an arbitrary moment, including time in suspend.
pub fn boot_ms() -> u64 {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;
    if let Some(read) = SIMULATED.get() {
        return read().boot_ms;
    }
    let now = rustix::time::clock_gettime(CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec).unwrap_or(0);
    seconds * 1_000 + nanos / 1_000_000
}

/// Returns the wall clock in milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    if let Some(read) = SIMULATED.get() {
        return read().wall_ms;
    }
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a duration to milliseconds.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts milliseconds to a signed number. Clock readings are far below the maximum.
pub(crate) fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
