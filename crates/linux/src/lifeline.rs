//! Lifeline: another process. When it dies, this process and its children must end too.
//!
//! `regent dev` guarantees that all its processes end with it, even if it is killed by SIGKILL and cannot
//! stop them. So each child receives the pid and start time of `regent dev` and watches it through a pidfd.
//! Invariant: a pid is valid only together with the start time of its process. The start time is compared
//! after opening the pidfd, so a process that reuses the pid is never watched or killed.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::str::FromStr;
use std::time::Duration;

use procfs::ProcError;
use procfs::process::{Process, Stat};
use regent_types::problem::quoted;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::io::unix::AsyncFd;

/// Interval of polling where the kernel has no pidfds (before Linux 5.3).
const POLL_WITHOUT_PIDFD: Duration = Duration::from_millis(200);

/// Identifies a process since the last boot by its pid and start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{pid}:{start}")]
pub struct ProcessId {
    /// Process id.
    pub pid: u32,
    /// Start time in clock ticks since boot: field 22 of `/proc/PID/stat`.
    pub start: u64,
}

impl ProcessId {
    /// Returns the id of this process.
    pub fn current() -> io::Result<Self> {
        Self::of(std::process::id())
    }

    /// Returns the id of the process that currently has this pid. Returns `NotFound` if there is none or if
    /// it is a zombie.
    pub fn of(pid: u32) -> io::Result<Self> {
        let stat = stat(pid)?;
        if is_dead(&stat) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Self {
            pid,
            start: stat.starttime,
        })
    }

    /// Returns whether the process is running. A zombie is not. Returns true if `/proc` cannot be read, for example for lack
    /// of descriptors, because callers clean up after a process that has ended.
    pub fn is_alive(self) -> bool {
        self.check().unwrap_or(true)
    }

    fn check(self) -> io::Result<bool> {
        match Self::of(self.pid) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            now => Ok(now? == self),
        }
    }

    /// Opens the process for watching and signalling. Returns `None` if it has ended.
    pub fn open(self) -> io::Result<Option<ProcessHandle>> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        let pidfd = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => Some(pidfd),
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            Err(rustix::io::Errno::NOSYS) => None,
            // Kernels differ in their error for a pid that names only a process group or a thread.
            Err(_) if !self.check()? => return Ok(None),
            Err(errno) => return Err(errno.into()),
        };
        // Comparing the start time now proves that the pidfd refers to the right process.
        Ok(self.check()?.then_some(ProcessHandle { process: self, pidfd }))
    }
}

impl FromStr for ProcessId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.split_once(':').and_then(|(pid, start)| {
            Some(Self {
                pid: pid.parse().ok().filter(|pid| *pid > 0)?,
                start: start.parse().ok()?,
            })
        });
        parsed.ok_or_else(|| format!("{} is not a process id in the form PID:STARTTIME", quoted(text)))
    }
}

impl Serialize for ProcessId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ProcessId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

/// Handle to a process. Stays valid when another process reuses the pid.
#[derive(Debug)]
pub struct ProcessHandle {
    process: ProcessId,
    pidfd: Option<OwnedFd>,
}

impl ProcessHandle {
    /// Returns the id of the process.
    pub fn process(&self) -> ProcessId {
        self.process
    }

    /// Returns the pidfd, which becomes readable when the process ends. `None` if the kernel has no pidfds.
    pub fn pidfd(&self) -> Option<BorrowedFd<'_>> {
        self.pidfd.as_ref().map(AsFd::as_fd)
    }

    /// Returns whether the process has ended.
    pub fn has_ended(&self) -> bool {
        let Some(pidfd) = &self.pidfd else {
            return !self.process.is_alive();
        };
        let mut fds = [PollFd::new(pidfd, PollFlags::IN)];
        poll_for(&mut fds, Some(Duration::ZERO)).is_ok() && !fds[0].revents().is_empty()
    }

    /// Sends a signal. Succeeds if the process has ended.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        let sent = match &self.pidfd {
            Some(pidfd) => pidfd_send_signal(pidfd, signal),
            None if self.has_ended() => Ok(()),
            None => {
                let pid = i32::try_from(self.process.pid).ok().and_then(Pid::from_raw);
                rustix::process::kill_process(pid.expect("opened with this pid"), signal)
            }
        };
        match sent {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Blocks until the process ends or the timeout expires. Returns whether the process has ended.
    pub fn wait(&self, timeout: Option<Duration>) -> io::Result<bool> {
        wait_any(&[self], timeout)?;
        Ok(self.has_ended())
    }
}

/// Blocks until one of the processes ends or the timeout expires. May return early.
pub fn wait_any(processes: &[&ProcessHandle], timeout: Option<Duration>) -> io::Result<()> {
    let mut fds: Vec<PollFd<'_>> = processes
        .iter()
        .filter_map(|p| p.pidfd())
        .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN))
        .collect();
    let limit = if fds.len() < processes.len() {
        Some(timeout.unwrap_or(POLL_WITHOUT_PIDFD).min(POLL_WITHOUT_PIDFD))
    } else {
        timeout
    };
    poll_for(&mut fds, limit)
}

/// Calls `poll(2)`. May return early if a signal interrupts it.
pub fn poll_for(fds: &mut [PollFd<'_>], timeout: Option<Duration>) -> io::Result<()> {
    let timeout = timeout.map(|t| Timespec {
        tv_sec: i64::try_from(t.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: t.subsec_nanos().into(),
    });
    match poll(fds, timeout.as_ref()) {
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Watches a process that this process must not outlive.
#[derive(Debug)]
pub struct Lifeline {
    process: ProcessId,
    held: Option<ProcessHandle>,
}

impl Lifeline {
    /// Opens the lifeline. Succeeds if the process has already ended.
    pub fn open(process: ProcessId) -> io::Result<Self> {
        Ok(Self {
            process,
            held: process.open()?,
        })
    }

    /// Returns the id of the watched process.
    pub fn process(&self) -> ProcessId {
        self.process
    }

    /// Returns the handle, or `None` if the process had ended before it was opened.
    pub fn handle(&self) -> Option<&ProcessHandle> {
        self.held.as_ref()
    }

    /// Returns whether the watched process has ended.
    pub fn has_ended(&self) -> bool {
        self.held.as_ref().is_none_or(ProcessHandle::has_ended)
    }

    /// Blocks this thread until the watched process ends.
    pub fn wait(&self) -> io::Result<()> {
        while let Some(held) = self.held.as_ref().filter(|held| !held.has_ended()) {
            held.wait(None)?;
        }
        Ok(())
    }

    /// Completes when the watched process ends. Requires a tokio runtime with I/O and time.
    pub async fn ended(self) -> io::Result<()> {
        match self.held {
            Some(held) => ended(held).await,
            None => Ok(()),
        }
    }
}

/// Completes when the process ends.
pub async fn ended(held: ProcessHandle) -> io::Result<()> {
    let ProcessHandle { process, pidfd } = held;
    match pidfd {
        Some(pidfd) => {
            // The replacement of `AsyncFd::with_interest` is unsafe, which this workspace forbids. It
            // requires a descriptor that does not change while it is registered; an `OwnedFd` guarantees
            // that.
            #[expect(
                deprecated,
                reason = "the replacement is unsafe; an OwnedFd meets its requirement"
            )]
            let pidfd = AsyncFd::with_interest(pidfd, tokio::io::Interest::READABLE)?;
            drop(pidfd.readable().await?);
        }
        None => {
            while process.is_alive() {
                tokio::time::sleep(POLL_WITHOUT_PIDFD).await;
            }
        }
    }
    Ok(())
}

/// Reads the status of a process, which may be a zombie. Returns `NotFound` if there is none.
pub fn stat(pid: u32) -> io::Result<Stat> {
    let stat = Process::new(pid.cast_signed()).and_then(|process| process.stat());
    stat.map_err(|error| match error {
        // With `hidepid`, only processes of other users are unreadable.
        ProcError::NotFound(_) | ProcError::Incomplete(_) | ProcError::PermissionDenied(_) => {
            io::ErrorKind::NotFound.into()
        }
        ProcError::Io(error, _) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => {
            io::ErrorKind::NotFound.into()
        }
        other => io::Error::other(other),
    })
}

/// Returns whether a process is a zombie. The state is not enough: the first thread can be a zombie while others still run.
pub fn is_dead(stat: &Stat) -> bool {
    matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    fn sleeper() -> std::process::Child {
        Command::new("sleep")
            .arg("600")
            .stdin(Stdio::null())
            .spawn()
            .unwrap()
    }

    #[test]
    fn current_process_is_alive_and_its_id_round_trips() {
        let me = ProcessId::current().unwrap();
        assert!(me.is_alive());
        assert_eq!(me.to_string().parse::<ProcessId>().unwrap(), me);
        for bad in ["", "1", "0:1", "a:b", "1:"] {
            assert!(bad.parse::<ProcessId>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn different_start_time_means_different_process() {
        let me = ProcessId::current().unwrap();
        let other = ProcessId {
            start: me.start + 1,
            ..me
        };
        assert!(!other.is_alive());
        assert!(other.open().unwrap().is_none());
        assert!(Lifeline::open(other).unwrap().has_ended());
    }

    #[tokio::test]
    async fn lifeline_ends_when_its_process_dies() {
        let mut child = sleeper();
        let process = ProcessId::of(child.id()).unwrap();
        let lifeline = Lifeline::open(process).unwrap();
        let blocking = Lifeline::open(process).unwrap();
        assert!(!lifeline.has_ended());
        let thread = std::thread::spawn(move || blocking.wait());
        let watcher = tokio::spawn(lifeline.ended());
        child.kill().unwrap();
        // The child is a zombie now, which counts as ended.
        watcher.await.unwrap().unwrap();
        thread.join().unwrap().unwrap();
        assert!(!process.is_alive());
        child.wait().unwrap();
    }
}
