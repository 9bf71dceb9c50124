//! Terminates, pauses and resumes all processes of a session, including all descendants.
//!
//! Sends signals through pidfds that were checked against the start time of the process, so a process that
//! reuses a pid is never hit. Repeated scans find new children. Invariant: [`terminate_members`] succeeds only
//! after a scan found no process of the session.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::limits;
use super::scan::Scan;
use regent_runtime::lifeline::{ProcessHandle, ProcessId, wait_any};

/// Timeout for processes to end after SIGKILL. Only a process blocked in the kernel takes long.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for all processes to stop after SIGSTOP.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between scans for new children.
const RESCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Sends SIGTERM to all processes of the session in this folder, SIGKILL after `grace`, and waits until all
/// have ended. The error lists processes that are still running.
pub(crate) fn terminate_members(folder: &Path, grace: Duration, cgroup: Option<&Path>) -> io::Result<()> {
    let grace_end = Instant::now() + grace;
    let mut signalled = BTreeSet::new();
    loop {
        let members = Scan::take()?.members(folder);
        if members.is_empty() {
            return Ok(());
        }
        let left = grace_end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let handles = open_all(&members)?;
        for handle in &handles {
            if signalled.insert(handle.process()) {
                handle.signal(Signal::TERM)?;
                // A stopped process handles SIGTERM only after it continues.
                handle.signal(Signal::CONT)?;
            }
        }
        wait_all(&handles, left.min(RESCAN_INTERVAL))?;
    }
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        if let Some(cgroup) = cgroup {
            limits::kill_cgroup(cgroup);
        }
        let members = Scan::take()?.members(folder);
        if members.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let left: Vec<String> = members.iter().map(|process| process.pid.to_string()).collect();
            return Err(io::Error::other(format!(
                "processes {} are still running after SIGKILL",
                left.join(", ")
            )));
        }
        let handles = open_all(&members)?;
        for handle in &handles {
            handle.signal(Signal::KILL)?;
        }
        wait_all(&handles, RESCAN_INTERVAL)?;
    }
}

/// Waits until the shims of this folder exit, which they do after their program. Kills them after `timeout`.
pub(crate) fn terminate_shims(folder: &Path, timeout: Duration) -> io::Result<()> {
    let grace_end = Instant::now() + timeout;
    let deadline = grace_end + KILL_TIMEOUT;
    loop {
        let shims = Scan::take()?.shims(folder);
        if shims.is_empty() {
            return Ok(());
        }
        let now = Instant::now();
        if now >= deadline {
            return Err(io::Error::other("the shim is still running after SIGKILL"));
        }
        let handles = open_all(&shims)?;
        if now >= grace_end {
            for handle in &handles {
                handle.signal(Signal::KILL)?;
            }
        }
        wait_all(&handles, RESCAN_INTERVAL)?;
    }
}

/// Kills programs that users started through an agent that has ended.
pub(crate) fn kill_orphaned_programs(sessions: &Path) -> io::Result<()> {
    for handle in open_all(&Scan::take()?.orphaned_programs(sessions))? {
        handle.signal(Signal::KILL)?;
    }
    Ok(())
}

/// Stops all processes of the session with SIGSTOP and repeats this until a scan finds no running process.
///
/// A process in uninterruptible sleep stops only when it wakes. The parent of a stopped `vfork` child does
/// not wake before the child continues. Such a process counts as stopped once it was signalled, because it
/// runs no code of its own before it stops.
pub(crate) fn freeze(folder: &Path) -> io::Result<()> {
    let deadline = Instant::now() + FREEZE_TIMEOUT;
    let mut signalled = BTreeSet::new();
    loop {
        let mut unstopped = Scan::take()?.unstopped(folder);
        unstopped.retain(|(process, sleeps)| !(*sleeps && signalled.contains(process)));
        let unstopped: Vec<ProcessId> = unstopped.into_iter().map(|(process, _)| process).collect();
        if unstopped.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(io::Error::other("processes are still running after SIGSTOP"));
        }
        for handle in open_all(&unstopped)? {
            handle.signal(Signal::STOP)?;
            signalled.insert(handle.process());
        }
    }
}

/// Resumes all processes of the session.
pub(crate) fn thaw(folder: &Path) -> io::Result<()> {
    // Stopped processes start no children, so one scan finds all of them.
    for handle in open_all(&Scan::take()?.members(folder))? {
        handle.signal(Signal::CONT)?;
    }
    Ok(())
}

fn open_all(processes: &[ProcessId]) -> io::Result<Vec<ProcessHandle>> {
    processes
        .iter()
        .filter_map(|process| process.open().transpose())
        .collect()
}

fn wait_all(handles: &[ProcessHandle], limit: Duration) -> io::Result<()> {
    let until = Instant::now() + limit;
    let mut left: Vec<&ProcessHandle> = handles.iter().collect();
    loop {
        left.retain(|handle| !handle.has_ended());
        let time = until.saturating_duration_since(Instant::now());
        if left.is_empty() || time.is_zero() {
            return Ok(());
        }
        wait_any(&left, Some(time))?;
    }
}
