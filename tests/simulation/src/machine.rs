//! A simulated machine: a runtime, a clock that is slightly fast or slow, and a power switch.
//!
//! Each machine has a single-threaded tokio runtime whose time is paused, so tokio advances it to the next timer as
//! soon as no task can run. The simulation runs one machine after the other up to the same moment, and then
//! advances by [`TICK_MS`]. A machine with a fast clock passes slightly more time in each step, so all its timers
//! fire early: sleeps, election timeouts, the lease clock. The code under test cannot notice this.

use std::cell::Cell;
use std::future::Future;
use std::time::Duration;

use regent_raft::time::system::Clocks;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::Instant;

/// Duration of a step in milliseconds. No message arrives in the step in which it was sent, so the order in which
/// the machines run within a step does not matter.
pub const TICK_MS: u64 = 1;

/// Wall clock time at which every simulation starts: 2025-01-01.
const WALL_AT_START_MS: i64 = 1_735_689_600_000;

const MILLION: u64 = 1_000_000;

thread_local! {
    /// Clocks of the machine that is running.
    static CURRENT: Cell<Option<ClockState>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct ClockState {
    /// Time of the boot clock when the runtime started, and the same moment as a tokio instant.
    started_ms: u64,
    started: Instant,
    wall_offset_ms: i64,
}

/// Replaces the clocks of this process with those of the simulated machines. Must be called once.
pub fn simulate_clocks() {
    regent_raft::time::system::simulate(|| {
        let Some(clock_state) = CURRENT.get() else {
            return Clocks {
                boot_ms: 0,
                wall_ms: 0,
            };
        };
        let boot_ms = clock_state.started_ms + millis(clock_state.started.elapsed());
        let wall = i64::try_from(boot_ms).unwrap_or(i64::MAX) + clock_state.wall_offset_ms;
        Clocks {
            boot_ms,
            wall_ms: u64::try_from(wall).unwrap_or(0),
        }
    });
}

/// Returns the boot clock of the machine that is running, in milliseconds.
pub fn boot_ms() -> u64 {
    regent_raft::time::system::boot_ms()
}

/// Relation of a machine's clock to simulated time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Deviation in parts per million. Positive if the clock is fast.
    pub ppm: i32,
    /// Time that the clock shows when the simulation starts.
    pub offset_ms: u64,
}

impl Rate {
    /// Returns the time that the clock shows at `now`.
    pub fn local(self, now: u64) -> u64 {
        let parts = MILLION.saturating_add_signed(i64::from(self.ppm));
        self.offset_ms + now * parts / MILLION
    }

    /// Returns the first simulated time at which the clock shows at least `local`.
    pub fn when(self, local: u64) -> u64 {
        let parts = MILLION.saturating_add_signed(i64::from(self.ppm));
        (local.saturating_sub(self.offset_ms) * MILLION).div_ceil(parts)
    }
}

/// A simulated machine.
pub struct Machine {
    /// Name, for messages.
    pub name: String,
    /// Clock rate.
    pub rate: Rate,
    wall_offset_ms: i64,
    on: Option<PoweredOn>,
    frozen: bool,
}

struct PoweredOn {
    runtime: Runtime,
    started: Instant,
    started_ms: u64,
}

impl Machine {
    /// Creates a machine that is switched off.
    pub fn new(name: String, rate: Rate, wall_wrong_by_ms: i64) -> Self {
        let shown = i64::try_from(rate.offset_ms).unwrap_or(0);
        Self {
            name,
            rate,
            wall_offset_ms: WALL_AT_START_MS - shown + wall_wrong_by_ms,
            on: None,
            frozen: false,
        }
    }

    /// Returns whether the machine is switched on. It may be suspended.
    pub fn is_on(&self) -> bool {
        self.on.is_some()
    }

    /// Returns whether the machine is suspended.
    pub fn is_frozen(&self) -> bool {
        self.frozen
    }

    /// Switches the machine on and runs `software` on it.
    ///
    /// # Panics
    /// Panics if the operating system cannot create a runtime.
    pub fn switch_on(&mut self, now: u64, software: impl Future<Output = ()> + Send + 'static) {
        // Only timers: sockets and threads would wait for real time.
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime without I/O needs no resources");
        let started = {
            let _inside = runtime.enter();
            Instant::now()
        };
        let on = PoweredOn {
            runtime,
            started,
            started_ms: self.rate.local(now),
        };
        self.frozen = false;
        CURRENT.set(Some(self.clock_state(&on)));
        on.runtime.spawn(software);
        CURRENT.set(None);
        self.on = Some(on);
    }

    /// Switches the machine off, which loses everything except its disk. Dropping the tasks can still close their
    /// connections. For a power cut, call [`crate::network::Network::power_off`] before.
    pub fn switch_off(&mut self) {
        self.frozen = false;
        if let Some(on) = self.on.take() {
            CURRENT.set(Some(self.clock_state(&on)));
            on.runtime.shutdown_background();
            CURRENT.set(None);
        }
    }

    /// Suspends the machine. Its clocks continue.
    pub fn freeze(&mut self) {
        self.frozen = self.is_on();
    }

    /// Resumes the machine. Its software notices only that the clock has jumped.
    pub fn thaw(&mut self, now: u64) {
        if !std::mem::take(&mut self.frozen) {
            return;
        }
        let target = self.rate.local(now);
        if let Some(on) = &self.on {
            CURRENT.set(Some(self.clock_state(on)));
            on.runtime.block_on(async {
                let missed = (target - on.started_ms).saturating_sub(millis(on.started.elapsed()));
                // Without this, tokio would stop at each timer, and all of them would seem to fire on time.
                tokio::time::advance(Duration::from_millis(missed)).await;
            });
            CURRENT.set(None);
        }
    }

    /// Moves the wall clock, on which nothing may depend.
    pub fn jump_wall_clock(&mut self, by_ms: i64) {
        self.wall_offset_ms += by_ms;
    }

    /// Runs the machine until a moment of simulated time.
    pub fn run(&self, until: u64) {
        let Some(on) = self.on.as_ref().filter(|_| !self.frozen) else {
            return;
        };
        let until = on.started + Duration::from_millis(self.rate.local(until).saturating_sub(on.started_ms));
        CURRENT.set(Some(self.clock_state(on)));
        on.runtime
            .block_on(async { tokio::time::sleep_until(until).await });
        CURRENT.set(None);
    }

    /// Returns the runtime if the machine is switched on.
    pub fn handle(&self) -> Option<&Handle> {
        self.on.as_ref().map(|on| on.runtime.handle())
    }

    fn clock_state(&self, on: &PoweredOn) -> ClockState {
        ClockState {
            started_ms: on.started_ms,
            started: on.started,
            wall_offset_ms: self.wall_offset_ms,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_clock_reaches_times_early() {
        let rate = Rate {
            ppm: 5_000,
            offset_ms: 10,
        };
        assert_eq!(rate.local(0), 10);
        assert_eq!(rate.local(200_000), 10 + 201_000);
        for local in [10, 11, 500, 77_777] {
            let when = rate.when(local);
            assert!(rate.local(when) >= local);
            assert!(when == 0 || rate.local(when - 1) < local);
        }
    }
}
