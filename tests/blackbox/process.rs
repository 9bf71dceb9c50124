//! Finds, identifies and freezes processes through `/proc` and signals.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use regent_harness::{Dev, is_alive, processes_mentioning, send};
use rustix::process::Signal;

/// A process, identified by PID and start time, since PIDs are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    started: u64,
}

impl Process {
    /// Returns the running process with this PID.
    pub(crate) fn of(pid: u32) -> Option<Self> {
        let started = stat(pid)?.get(19)?.parse().ok()?;
        is_alive(pid).then_some(Self { pid, started })
    }

    /// Returns the parent of this running process.
    pub(crate) fn parent(self) -> Self {
        Self::of(stat(self.pid).unwrap()[1].parse().unwrap()).unwrap()
    }

    /// Returns whether this process still runs.
    pub(crate) fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }
}

/// Returns all processes of a cluster: `dev`, its descendants, and all processes that refer to its data directory.
pub(crate) fn all_of(dev: &Dev) -> BTreeSet<Process> {
    let parents: Vec<(u32, u32)> = pids()
        .filter_map(|pid| Some((pid, stat(pid)?.get(1)?.parse().ok()?)))
        .collect();
    let mut found = BTreeSet::from([dev.pid()]);
    found.extend(referring_to(dev.path()));
    loop {
        let before = found.len();
        for (pid, parent) in &parents {
            if found.contains(parent) {
                found.insert(*pid);
            }
        }
        if found.len() == before {
            return found.into_iter().filter_map(Process::of).collect();
        }
    }
}

/// Returns the processes with a path in their arguments or environment.
pub(crate) fn referring_to(path: &Path) -> Vec<u32> {
    processes_mentioning(path.to_str().expect("test directories have UTF-8 names"))
}

/// Returns the command line of a process.
pub(crate) fn command_line(pid: u32) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', " ")
}

/// Returns a variable from the environment that a process was started with.
pub(crate) fn environment(pid: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    text.split('\0')
        .find_map(|one| Some(one.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
}

/// Returns the processor time that a process has used.
pub(crate) fn cpu_time(pid: u32) -> Duration {
    // User and system time, in ticks of 10 ms.
    let ticks = stat(pid).unwrap()[11..13]
        .iter()
        .map(|field| field.parse::<u64>().unwrap())
        .sum::<u64>();
    Duration::from_millis(ticks * 10)
}

/// Returns the resident memory of a process.
pub(crate) fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let mut words = status.split_whitespace().skip_while(|word| *word != "VmRSS:");
    words.nth(1).unwrap().parse::<u64>().unwrap() << 10
}

/// A process that is stopped by SIGSTOP until this value is dropped.
pub(crate) struct Frozen(u32);

impl Frozen {
    pub(crate) fn new(pid: u32) -> Self {
        send(pid, Signal::STOP);
        Self(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        send(self.0, Signal::CONT);
    }
}

fn pids() -> impl Iterator<Item = u32> {
    std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
}

/// Returns the fields of `/proc/PID/stat` after the process name: state, parent PID and so on.
fn stat(pid: u32) -> Option<Vec<String>> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, rest) = text.rsplit_once(')')?;
    Some(rest.split_whitespace().map(str::to_owned).collect())
}
