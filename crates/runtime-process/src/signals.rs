//! Terminates, pauses and resumes all processes of a session.
//!
//! Signals go through pidfds that were checked against the start time of the process, so a process that reuses a pid is
//! never hit. A process group gets a signal only directly after that check of its leader.
//!
//! Invariant: [`terminate`] succeeds only after the shim has ended, which outlives all its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use regent_linux::family::{Family, Member, send_kill, send_term};
use regent_linux::lifeline::ProcessId;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::cgroup::Cgroup;
use crate::cgroup::FREEZE_INTERVAL;
use crate::layout::ProcessRecord;

/// Timeout for processes to end after SIGKILL. Only a process blocked in the kernel takes long.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which children wait until their parents have stopped.
const ORDERED_FREEZE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between searches for new children.
pub(crate) const RESCAN_INTERVAL: Duration = Duration::from_millis(100);
/// Announces a stop to the shim, which then sends no SIGTERM itself. A process without a handler ignores it.
pub(crate) const STOPPING: Signal = Signal::URG;

/// Sends SIGTERM to all processes of a session and SIGKILL after `grace`. Waits until the shim has ended.
///
/// The file `marker` keeps a restarted agent from sending SIGTERM again, and from extending the grace period.
pub(crate) fn terminate(
    shim: ProcessId,
    running: Option<&ProcessRecord>,
    mut grace: Duration,
    marker: &Path,
) -> io::Result<()> {
    let Some(shim) = shim.open()? else {
        return running.map_or(Ok(()), kill_without_shim);
    };
    shim.signal(Signal::CONT)?;
    let Some(running) = running else {
        // The start was never confirmed. The shim must not start the program now.
        shim.signal(Signal::STOP)?;
        kill_family(shim.process())?;
        shim.signal(Signal::KILL)?;
        return ended(shim.wait(Some(KILL_TIMEOUT))?);
    };
    let mut family = Family::of(running.parent);
    if !grace.is_zero() {
        shim.signal(STOPPING)?;
        let id = shim.process().to_string();
        if fs::read_to_string(marker).is_ok_and(|stopped| stopped == id) {
            grace = grace.saturating_sub(fs::metadata(marker)?.modified()?.elapsed().unwrap_or_default());
        } else {
            send_term(&family.members()?);
            // A full disk must not prevent the stop.
            let _ = fs::write(marker, id);
        }
        running.freezer().map_or(Ok(()), Cgroup::thaw)?;
        if shim.wait(Some(grace))? {
            return kill_without_shim(running);
        }
    }
    let deadline = Instant::now() + KILL_TIMEOUT;
    while Instant::now() < deadline {
        kill_session(running, &mut family)?;
        // The shim also waits for the tools around a sandbox.
        send_kill(&Family::of(shim.process()).members()?);
        if shim.wait(Some(RESCAN_INTERVAL))? {
            return kill_without_shim(running);
        }
    }
    ended(false)
}

fn ended(has_ended: bool) -> io::Result<()> {
    has_ended
        .then_some(())
        .ok_or_else(|| io::Error::other("processes are still running after SIGKILL"))
}

/// Sends SIGKILL to all processes of a session except its shim.
pub(crate) fn kill_session(running: &ProcessRecord, family: &mut Family) -> io::Result<()> {
    if running.launch.sandbox.is_some() {
        // The kernel then kills the whole PID namespace, however fast its processes multiply.
        return running
            .parent
            .open()?
            .map_or(Ok(()), |init| init.signal(Signal::KILL));
    }
    send_kill(&family.members()?);
    Ok(())
}

/// Kills what is left of a session after its shim has ended. Processes are left only if the shim was killed.
pub(crate) fn kill_without_shim(running: &ProcessRecord) -> io::Result<()> {
    for cgroup in &running.cgroups {
        cgroup.kill();
    }
    for process in [running.parent, running.program] {
        let Some(handle) = process.open()? else { continue };
        handle.signal(Signal::STOP)?;
        kill_family(process)?;
        // Also reaches orphans. The id of a process group cannot be reused while its leader exists.
        if let Some(group) = Pid::from_raw(process.pid.cast_signed()) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        handle.signal(Signal::KILL)?;
        ended(handle.wait(Some(KILL_TIMEOUT))?)?;
    }
    Ok(())
}

/// Kills the descendants of a process until none is left.
pub(crate) fn kill_family(root: ProcessId) -> io::Result<()> {
    let mut family = Family::of(root);
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let members = family.members()?;
        if members.is_empty() || Instant::now() >= deadline {
            return ended(members.is_empty());
        }
        send_kill(&members);
        std::thread::sleep(FREEZE_INTERVAL);
    }
}

/// Pauses all processes of a session, with the cgroup freezer if the session has one.
///
/// With signals, parents stop before their children. Otherwise a shell would see that its job has stopped.
pub(crate) fn freeze(running: &ProcessRecord, timeout: Duration) -> io::Result<()> {
    if let Some(cgroup) = running.freezer() {
        return cgroup.freeze(timeout);
    }
    let began = Instant::now();
    let mut family = Family::of(running.parent);
    let mut signalled = BTreeSet::new();
    loop {
        // The parent of a stopped `vfork` child sleeps in state D, and stops before it runs its own code again. State Z hides
        // the state of the other threads.
        let is_stopped = |member: &Member| match member.state {
            'T' | 't' => true,
            'D' | 'Z' => signalled.contains(&member.process),
            _ => false,
        };
        let members = family.members()?.into_iter().filter(|member| !is_stopped(member));
        let unstopped: BTreeMap<u32, Member> = members.map(|member| (member.process.pid, member)).collect();
        if unstopped.is_empty() {
            return Ok(());
        }
        if began.elapsed() >= timeout {
            return Err(io::Error::other("processes are still running after SIGSTOP"));
        }
        for member in unstopped.values() {
            if !unstopped.contains_key(&member.parent) || began.elapsed() >= ORDERED_FREEZE_TIMEOUT {
                member.signal(Signal::STOP);
                signalled.insert(member.process);
            }
        }
        std::thread::sleep(FREEZE_INTERVAL);
    }
}

/// Resumes all processes of a session. With signals, children continue before their parents, and those in `stopped` do not.
pub(crate) fn thaw(running: &ProcessRecord, stopped: &BTreeSet<ProcessId>) -> io::Result<()> {
    if let Some(cgroup) = running.freezer() {
        return cgroup.thaw();
    }
    // Stopped processes start no children, so one search finds all of them.
    let members = Family::of(running.parent).members()?;
    for member in members
        .iter()
        .rev()
        .filter(|member| !stopped.contains(&member.process))
    {
        member.signal(Signal::CONT);
    }
    Ok(())
}
