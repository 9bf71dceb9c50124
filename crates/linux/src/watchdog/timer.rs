//! Makes the kernel kill a watchdog that is frozen at its deadline.

use std::io;
use std::time::Duration;

use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

/// Kernel timer that sends SIGKILL to this process, even while it is stopped. Dropping it cancels it.
#[derive(Debug)]
pub struct KillTimer(Timer);

impl KillTimer {
    /// Creates a timer without a deadline.
    pub fn new() -> io::Result<Self> {
        let kill = SigEvent::new(SigevNotify::SigevSignal {
            signal: Signal::SIGKILL,
            si_value: 0,
        });
        Ok(Self(Timer::new(ClockId::CLOCK_BOOTTIME, kill)?))
    }

    /// Sets the deadline, in milliseconds of `CLOCK_BOOTTIME`.
    pub fn set(&mut self, deadline: u64) -> io::Result<()> {
        // 0 would disable the timer.
        let at = Expiration::OneShot(Duration::from_millis(deadline.max(1)).into());
        Ok(self.0.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}
