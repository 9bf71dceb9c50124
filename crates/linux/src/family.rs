//! Finds and signals the descendants of one process, such as the processes of a session or of `lease hold`.
//!
//! That process is a subreaper or the first process of a PID namespace, so orphans and daemons stay its descendants.
//! Invariant: membership follows only from parents, which a process cannot choose.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::DirEntryExt as _;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::lifeline::{ProcessId, is_dead, stat};

/// Running descendant.
#[derive(Debug, Clone, Copy)]
pub struct Member {
    /// Pid and start time.
    pub process: ProcessId,
    /// Pid of its parent.
    pub parent: u32,
    /// Id of its process group.
    pub group: u32,
    /// Id of its session in the sense of `setsid`.
    pub session: u32,
    /// State as in `ps`.
    pub state: char,
}

impl Member {
    /// Sends a signal. Ignores a process that has ended or has become another user, because callers list the members again.
    pub fn signal(&self, signal: Signal) {
        if let Ok(Some(handle)) = self.process.open() {
            let _ = handle.signal(signal);
        }
    }

    /// Signals the process group that this member leads, which also reaches a child that is newer than the list of members.
    /// Returns false if it leads none.
    fn signal_own_group(&self, signal: Signal) -> bool {
        // The id of a process group cannot be reused while its leader exists.
        self.group == self.process.pid
            && self.process.is_alive()
            && Pid::from_raw(self.group.cast_signed())
                .is_some_and(|group| kill_process_group(group, signal).is_ok())
    }
}

/// Sends one SIGTERM to each member. Call it only once, because later members may be the work of a handler.
pub fn send_term(members: &[Member]) {
    let mut groups = BTreeSet::new();
    for member in members {
        if member.signal_own_group(Signal::TERM) {
            groups.insert(member.group);
        }
    }
    for member in members {
        if !groups.contains(&member.group) {
            member.signal(Signal::TERM);
        }
        // A stopped process handles SIGTERM only after it continues.
        member.signal(Signal::CONT);
    }
}

/// Sends SIGKILL to each member. Repeat it with a new list until none is left, because members may have started others.
pub fn send_kill(members: &[Member]) {
    for member in members {
        member.signal_own_group(Signal::KILL);
        member.signal(Signal::KILL);
    }
}

/// Descendants of a process.
#[derive(Debug)]
pub struct Family {
    root: ProcessId,
    /// Inode in `/proc` of each process that is no member. Such a process never becomes one, so it is read only once.
    strangers: BTreeMap<u32, u64>,
}

impl Family {
    /// Returns the family of `root`, which is no member itself.
    pub fn of(root: ProcessId) -> Self {
        Self {
            root,
            strangers: BTreeMap::new(),
        }
    }

    /// Returns the running descendants, parents before their children. May miss a process that starts or loses its parent
    /// during the call.
    pub fn members(&mut self) -> io::Result<Vec<Member>> {
        let scanned = if kernel_lists_children() {
            None
        } else {
            Some(self.scan()?)
        };
        let mut members = Vec::new();
        let mut seen = BTreeSet::from([self.root.pid]);
        let mut parents = vec![self.root];
        while let Some(parent) = parents.pop() {
            let children = match &scanned {
                Some(scanned) => scanned.get(&parent.pid).cloned().unwrap_or_default(),
                None => listed_children(parent.pid)?,
            };
            let children = children
                .into_iter()
                .filter_map(|pid| read_member(pid).transpose());
            let mut children = children.collect::<io::Result<Vec<Member>>>()?;
            children.retain(|child| child.parent == parent.pid && seen.insert(child.process.pid));
            // Otherwise, another process may have received the parent's pid.
            if !children.is_empty() && parent.is_alive() {
                parents.extend(children.iter().map(|child| child.process));
                members.extend(children);
            }
        }
        Ok(members)
    }

    /// Returns the pids of the root's children, including zombies. Unlike [`Self::members`], this proves that no descendant is
    /// left, if the root reaps no child during the call.
    pub fn children(&mut self) -> io::Result<Vec<u32>> {
        if kernel_lists_children() {
            return listed_children(self.root.pid);
        }
        Ok(self.scan()?.remove(&self.root.pid).unwrap_or_default())
    }

    /// Reads all processes except known strangers, and returns the children of each pid.
    fn scan(&mut self) -> io::Result<BTreeMap<u32, Vec<u32>>> {
        let known = std::mem::take(&mut self.strangers);
        let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            if known.get(&pid) == Some(&entry.ino()) {
                self.strangers.insert(pid, entry.ino());
            } else if let Some(stat) = unless_ended(stat(pid))? {
                let parent = stat.ppid.unsigned_abs();
                let has_foreign_parent = self.strangers.contains_key(&parent);
                if pid != self.root.pid && (stat.starttime < self.root.start || has_foreign_parent) {
                    self.strangers.insert(pid, entry.ino());
                } else {
                    children.entry(parent).or_default().push(pid);
                }
            }
        }
        Ok(children)
    }
}

/// Returns whether the kernel has `CONFIG_PROC_CHILDREN`.
fn kernel_lists_children() -> bool {
    Path::new("/proc/thread-self/children").exists()
}

fn listed_children(pid: u32) -> io::Result<Vec<u32>> {
    let mut children = Vec::new();
    // A failed entry is a thread that has ended.
    for thread in unless_ended(fs::read_dir(format!("/proc/{pid}/task")))?
        .into_iter()
        .flatten()
        .flatten()
    {
        let list = unless_ended(fs::read_to_string(thread.path().join("children")))?.unwrap_or_default();
        children.extend(list.split_whitespace().filter_map(|pid| pid.parse::<u32>().ok()));
    }
    Ok(children)
}

fn read_member(pid: u32) -> io::Result<Option<Member>> {
    let stat = unless_ended(stat(pid))?.filter(|stat| !is_dead(stat));
    Ok(stat.map(|stat| Member {
        process: ProcessId {
            pid,
            start: stat.starttime,
        },
        parent: stat.ppid.unsigned_abs(),
        group: stat.pgrp.unsigned_abs(),
        session: stat.session.unsigned_abs(),
        state: stat.state,
    }))
}

/// Returns `None` if a file in `/proc` is unreadable because its process has ended or is hidden.
fn unless_ended<T>(read: io::Result<T>) -> io::Result<Option<T>> {
    match read {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
            ) || Errno::from_io_error(&error) == Some(Errno::SRCH) =>
        {
            Ok(None)
        }
        read => read.map(Some),
    }
}
