//! Keeps all descendants of the program below this process, and kills them.
//!
//! A subreaper becomes the parent of each orphan below it. So no process escapes by a process group, a session or a double
//! fork, and no privilege is needed.
//!
//! Invariant: children that this process had before, such as the `tee` of a script that ends with `exec regent`, are spared.

use std::collections::BTreeSet;
use std::io;

use regent_linux::family::{Family, Member, send_kill};
use regent_linux::lifeline::ProcessId;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, waitpid};

/// Descendants of this process.
pub(super) struct Descendants {
    family: Family,
    /// Children from before [`Self::adopt`]. They are never reaped, so their pids cannot be reused.
    inherited: BTreeSet<u32>,
}

impl Descendants {
    /// Makes this process a subreaper.
    pub(super) fn adopt() -> io::Result<Self> {
        set_child_subreaper(Some(getpid()))?;
        let mut family = Family::of(ProcessId::current()?);
        let inherited = family.children()?.into_iter().collect();
        Ok(Self { family, inherited })
    }

    /// Returns those that run, parents before their children.
    pub(super) fn list(&mut self) -> io::Result<Vec<Member>> {
        let mut spared = self.inherited.clone();
        let mut members = self.family.members()?;
        members.retain(|member| {
            if spared.contains(&member.parent) {
                spared.insert(member.process.pid);
            }
            !spared.contains(&member.process.pid)
        });
        Ok(members)
    }

    /// Sends SIGKILL, and reaps children. The child `last` is killed only after all others. Call this until it returns true:
    /// then all have ended.
    pub(super) fn kill(&mut self, last: Option<u32>) -> io::Result<bool> {
        let mut members = self.list()?;
        members.retain(|member| Some(member.process.pid) != last);
        send_kill(&members);
        // The list can miss a process whose parent has just ended, but the children of this process are complete.
        let mut children = self.family.children()?;
        children.retain(|child| !self.inherited.contains(child));
        for child in children.iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
            if members.is_empty() {
                let _ = kill_process(child, Signal::KILL);
            }
            let _ = waitpid(Some(child), WaitOptions::NOHANG);
        }
        Ok(children.is_empty())
    }
}
