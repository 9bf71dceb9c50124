//! The process group of the program, which gets the forwarded signals and the terminal.
//!
//! Invariant: the watchdog signals the group only until it has reaped the program, so the number cannot have been reused.

use std::io;

use rustix::process::{Pid, Signal, kill_process_group};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessGroup(Pid);

impl ProcessGroup {
    /// Returns the group with this number. Rejects 1, the group of the init process, and values that `kill` treats specially.
    pub(super) fn new(number: i32) -> Option<Self> {
        Some(number)
            .filter(|number| *number > 1)
            .and_then(Pid::from_raw)
            .map(Self)
    }

    /// Sends a signal to all processes. Succeeds if there are none.
    pub(super) fn signal(self, signal: Signal) -> io::Result<()> {
        match kill_process_group(self.0, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sends SIGTERM to all processes. Also continues stopped processes, which could not react otherwise.
    pub(super) fn terminate(self) -> io::Result<()> {
        self.signal(Signal::TERM)?;
        self.signal(Signal::CONT)
    }

    pub(super) fn pid(self) -> Pid {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_with_a_special_meaning_are_no_groups() {
        for number in [-7, 0, 1] {
            assert_eq!(ProcessGroup::new(number), None);
        }
        assert!(ProcessGroup::new(2).is_some());
    }
}
