//! Process groups: finds and signals all processes of a program.
//!
//! A signal to a group reaches all its processes at the same time, including those that are just being forked. So one
//! SIGKILL ends them all.
//!
//! Invariant: a group is signalled only if its number cannot have been reused. The watchdog ensures this by not reaping the
//! group leader, `hold` by checking which process has the number.

use std::io;

use procfs::process::{Process, all_processes};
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

    /// Returns whether the group has a running process. Zombies do not count.
    pub(super) fn is_alive(self) -> io::Result<bool> {
        let number = self.0.as_raw_nonzero().get();
        Ok(processes()?.any(|process| group_of(&process) == Some(number)))
    }

    pub(super) fn pid(self) -> Pid {
        self.0
    }
}

fn processes() -> io::Result<impl Iterator<Item = Process>> {
    let all = all_processes().map_err(io::Error::other)?;
    Ok(all.filter_map(Result::ok))
}

/// Returns the group of a process, or `None` for a zombie.
fn group_of(process: &Process) -> Option<i32> {
    let stat = process.stat().ok()?;
    (!matches!(stat.state, 'Z' | 'X')).then_some(stat.pgrp)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn group_is_alive_until_its_last_process_ends() {
        let mut leader = Command::new("sh")
            .args(["-c", "sleep 60 & exit 0"])
            .process_group(0)
            .spawn()
            .unwrap();
        let group = ProcessGroup::new(leader.id().try_into().unwrap()).unwrap();
        leader.wait().unwrap();
        assert!(group.is_alive().unwrap(), "the child of the leader still runs");
        group.signal(Signal::KILL).unwrap();
        while group.is_alive().unwrap() {
            std::thread::yield_now();
        }
        group.terminate().unwrap();
        assert_eq!(ProcessGroup::new(1), None);
        assert_eq!(ProcessGroup::new(-7), None);
    }
}
