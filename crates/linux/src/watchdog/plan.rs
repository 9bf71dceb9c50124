//! Decides when the watchdog stops the program. Pure: time and events are passed in.
//!
//! Invariant: SIGKILL is due before the lease is no longer valid, whatever events arrive or are missing. A program that has
//! received SIGTERM is always stopped, even if a late renewal makes the lease valid again.

/// SIGTERM is sent 1/5 of the validity period before its end: 1 s for a TTL of 5 s.
const TERM_FRACTION: u64 = 5;
/// SIGKILL is sent 1/20 of the validity period before its end. A busy machine needs this time to run the watchdog.
const KILL_FRACTION: u64 = 20;
/// Maximum of [`KillSchedule::term_ms`]. No program needs more time to stop, however long the TTL is.
const MAX_TERM_LEAD_MS: u64 = 10_000;
/// Maximum of [`KillSchedule::kill_ms`].
const MAX_KILL_LEAD_MS: u64 = 2_000;
/// If the lease is lost or no longer renewed, SIGKILL follows SIGTERM after 1/2 of [`KillSchedule::term_ms`]: another
/// holder may already be active.
const LOST_FRACTION: u64 = 2;
/// Time for remaining descendants to stop after the program has ended.
pub const LEFTOVER_GRACE_MS: u64 = 500;

/// Times of the signals, in milliseconds before the end of the validity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KillSchedule {
    /// Time of SIGTERM.
    pub term_ms: u64,
    /// Time of SIGKILL.
    pub kill_ms: u64,
}

impl KillSchedule {
    /// Returns the schedule for leases that are valid for `validity_ms` after each renewal.
    pub fn new(validity_ms: u64) -> Self {
        Self {
            term_ms: (validity_ms / TERM_FRACTION).min(MAX_TERM_LEAD_MS),
            kill_ms: (validity_ms / KILL_FRACTION).min(MAX_KILL_LEAD_MS),
        }
    }
}

/// Event that affects the plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The lease was renewed and is valid until this time.
    Renewed(u64),
    /// The lease has ended early.
    LeaseLost,
    /// The `hold` process that renews the lease has ended.
    HoldEnded,
    /// The program has ended, but descendants of it still run.
    ProgramEnded,
}

/// Signal to send to the program and its other processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Running,
    /// SIGTERM is due now.
    TerminateDue {
        kill_at: u64,
    },
    /// SIGTERM was sent.
    Terminating {
        kill_at: u64,
    },
    Killed,
}

/// Plan for stopping one program.
#[derive(Debug)]
pub struct Plan {
    schedule: KillSchedule,
    valid_until: u64,
    stage: Stage,
    lease_ended: bool,
}

impl Plan {
    /// Returns the plan for a program that may run until `valid_until`.
    pub fn new(schedule: KillSchedule, valid_until: u64) -> Self {
        Self {
            schedule,
            valid_until,
            stage: Stage::Running,
            lease_ended: false,
        }
    }

    /// Returns whether the program was or will be stopped because of the lease.
    pub fn lease_ended(&self) -> bool {
        self.lease_ended
    }

    /// Returns the time at which the kernel kills the watchdog, and so the program: after the latest SIGKILL of this plan,
    /// and before the validity ends.
    pub fn last_resort(&self) -> u64 {
        self.valid_until.saturating_sub(self.schedule.kill_ms / 2)
    }

    /// Updates the plan after an event.
    pub fn handle(&mut self, now: u64, event: Event) {
        let grace = match event {
            Event::Renewed(until) => {
                self.valid_until = self.valid_until.max(until);
                return;
            }
            Event::LeaseLost | Event::HoldEnded => {
                self.lease_ended |= self.stage != Stage::Killed;
                self.schedule.term_ms / LOST_FRACTION
            }
            Event::ProgramEnded => LEFTOVER_GRACE_MS,
        };
        let kill_at = (now + grace).min(self.latest_kill());
        self.stage = match self.stage {
            Stage::Running => Stage::TerminateDue { kill_at },
            Stage::TerminateDue { kill_at: before } => Stage::TerminateDue {
                kill_at: before.min(kill_at),
            },
            Stage::Terminating { kill_at: before } => Stage::Terminating {
                kill_at: before.min(kill_at),
            },
            Stage::Killed => Stage::Killed,
        };
    }

    /// Returns the next action that is due, once. Call it until it returns `None`.
    pub fn next_action(&mut self, now: u64) -> Option<Action> {
        if self.stage == Stage::Running && now >= self.valid_until.saturating_sub(self.schedule.term_ms) {
            self.lease_ended = true;
            self.stage = Stage::TerminateDue {
                kill_at: self.latest_kill(),
            };
        }
        match self.stage {
            Stage::TerminateDue { kill_at } => {
                self.stage = Stage::Terminating { kill_at };
                Some(Action::Terminate)
            }
            Stage::Terminating { kill_at } if now >= kill_at => {
                self.stage = Stage::Killed;
                Some(Action::Kill)
            }
            Stage::Terminating { .. } | Stage::Running | Stage::Killed => None,
        }
    }

    /// Returns when the next action is due if no event arrives before.
    pub fn next_deadline(&self) -> Option<u64> {
        match self.stage {
            Stage::Running => Some(self.valid_until.saturating_sub(self.schedule.term_ms)),
            Stage::TerminateDue { .. } => Some(0),
            Stage::Terminating { kill_at } => Some(kill_at),
            Stage::Killed => None,
        }
    }

    fn latest_kill(&self) -> u64 {
        self.valid_until.saturating_sub(self.schedule.kill_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEDULE: KillSchedule = KillSchedule {
        term_ms: 980,
        kill_ms: 245,
    };

    fn actions(plan: &mut Plan, now: u64) -> Vec<Action> {
        std::iter::from_fn(|| plan.next_action(now)).collect()
    }

    #[test]
    fn schedule_grows_with_the_ttl_up_to_a_limit() {
        assert_eq!(KillSchedule::new(4_900), SCHEDULE);
        let long = KillSchedule::new(3_528_000);
        assert_eq!((long.term_ms, long.kill_ms), (10_000, 2_000));
    }

    #[test]
    fn program_is_killed_before_an_unrenewed_lease_ends() {
        let mut plan = Plan::new(SCHEDULE, 10_000);
        assert_eq!(plan.next_deadline(), Some(9_020));
        assert_eq!(actions(&mut plan, 9_019), []);
        plan.handle(9_019, Event::Renewed(11_000));
        assert_eq!(actions(&mut plan, 9_020), []);
        assert_eq!(actions(&mut plan, 10_020), [Action::Terminate]);
        // A late renewal does not save a program that has received SIGTERM.
        plan.handle(10_030, Event::Renewed(15_000));
        assert_eq!(plan.next_deadline(), Some(10_755));
        assert_eq!(actions(&mut plan, 10_754), []);
        assert_eq!(actions(&mut plan, 10_755), [Action::Kill]);
        assert_eq!((actions(&mut plan, 99_999), plan.next_deadline()), (vec![], None));
        assert!(plan.lease_ended());
    }

    #[test]
    fn late_watchdog_kills_immediately() {
        let mut plan = Plan::new(SCHEDULE, 10_000);
        assert_eq!(actions(&mut plan, 3_600_000), [Action::Terminate, Action::Kill]);
    }

    #[test]
    fn lost_lease_shortens_the_time_to_stop() {
        for event in [Event::LeaseLost, Event::HoldEnded] {
            let mut plan = Plan::new(SCHEDULE, 10_000);
            plan.handle(6_000, event);
            assert_eq!(actions(&mut plan, 6_000), [Action::Terminate]);
            assert_eq!(plan.next_deadline(), Some(6_490));
            let mut plan = Plan::new(SCHEDULE, 10_000);
            assert_eq!(actions(&mut plan, 9_500), [Action::Terminate]);
            plan.handle(9_600, event);
            assert_eq!(plan.next_deadline(), Some(9_755));
            assert!(plan.lease_ended());
        }
    }

    #[test]
    fn leftover_processes_get_a_grace_period() {
        let mut plan = Plan::new(SCHEDULE, 10_000);
        plan.handle(5_000, Event::ProgramEnded);
        assert_eq!(actions(&mut plan, 5_000), [Action::Terminate]);
        assert_eq!(plan.next_deadline(), Some(5_500));
        assert!(!plan.lease_ended());
        assert_eq!(actions(&mut plan, 5_500), [Action::Kill]);
        plan.handle(5_501, Event::HoldEnded);
        assert!(!plan.lease_ended());
    }

    #[test]
    fn grace_period_never_exceeds_the_validity() {
        let mut plan = Plan::new(SCHEDULE, 10_000);
        plan.handle(9_700, Event::ProgramEnded);
        assert_eq!(actions(&mut plan, 9_700), [Action::Terminate]);
        assert_eq!(plan.next_deadline(), Some(9_755));
    }
}
