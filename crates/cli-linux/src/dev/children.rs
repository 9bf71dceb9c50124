//! Starts, watches and ends the child processes of `regent dev`.
//!
//! All of them watch the keeper, a process that ends together with `dev`, even if `dev` is killed.
//! Invariant: when [`Children::end`] returns, no process of the cluster is left, session processes included.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use procfs::process::{Process, all_processes};
use regent_linux::lifeline::ProcessId;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// Time between SIGTERM and SIGKILL for nodes and agents. A node shuts down within 5 s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);
/// Time for session processes to end after the keeper. Their shims kill them after 2 s. An agent that was restarted by hand
/// ends only then, and can take longer.
const SESSIONS_END_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval at which processes are checked for their end.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `REGENT_*` variables that children inherit. All others configure real nodes and agents, or clients.
const INHERITED: [&str; 2] = ["REGENT_LOG", "REGENT_LOG_FORMAT"];
/// Prefix of variables for tests, which children inherit too.
const TEST_PREFIX: &str = "REGENT_TEST_";
/// Number of bytes read from the end of a log to find its last line.
const LOG_TAIL_BYTES: u64 = 1_000;

/// The keeper and all started nodes and agents, oldest first.
pub(super) struct Children {
    keeper: Child,
    lifeline: ProcessId,
    started: Vec<StartedChild>,
}

struct StartedChild {
    name: String,
    process: Child,
    log: PathBuf,
    exit_status: Option<ExitStatus>,
}

impl StartedChild {
    /// Returns the exit status, but only the first time after the process has ended.
    fn take_exit_status(&mut self) -> Option<ExitStatus> {
        if self.exit_status.is_some() {
            return None;
        }
        self.exit_status = self.process.try_wait().ok().flatten();
        self.exit_status
    }

    /// Returns the last line of the log, where a failed process reports the reason.
    fn last_log_line(&self) -> String {
        let read = || {
            let mut log = File::open(&self.log)?;
            let length = log.metadata()?.len();
            log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
            let mut tail = Vec::new();
            log.read_to_end(&mut tail)?;
            std::io::Result::Ok(String::from_utf8_lossy(&tail).into_owned())
        };
        let tail = read().unwrap_or_default();
        tail.lines().next_back().unwrap_or("its log is empty").to_owned()
    }
}

impl Children {
    /// Starts the keeper.
    pub(super) fn new() -> anyhow::Result<Self> {
        let dev = ProcessId::current().context("cannot read the start time of this process")?;
        let keeper = Command::new(std::env::current_exe()?)
            .args(["internal", "keeper", "--lifeline", &dev.to_string()])
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()
            .context("cannot start the keeper process")?;
        let lifeline = ProcessId::of(keeper.id().context("the keeper process ended unexpectedly")?)?;
        Ok(Self {
            keeper,
            lifeline,
            started: Vec::new(),
        })
    }

    /// Returns the keeper, which every process of this `dev` watches.
    pub(super) fn lifeline(&self) -> ProcessId {
        self.lifeline
    }

    /// Starts a process and appends its output to a log file. Returns its PID.
    pub(super) fn spawn(&mut self, name: &str, command: &[String], log: &Path) -> anyhow::Result<u32> {
        let output = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(log)?;
        let (program, args) = command.split_first().expect("a command has a program");
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let is_inherited = INHERITED.contains(&&*text) || text.starts_with(TEST_PREFIX);
            if text.starts_with("REGENT_") && !is_inherited {
                command.env_remove(&name);
            }
        }
        let child = command
            .args(args)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            // Keeps Ctrl-C away from the children: `dev` ends them in the right order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let pid = child.id().with_context(|| format!("{name} ended unexpectedly"))?;
        self.started.push(StartedChild {
            name: name.to_owned(),
            process: child,
            log: log.to_owned(),
            exit_status: None,
        });
        Ok(pid)
    }

    /// Returns a message about a process that has ended, once for each.
    pub(super) fn next_ended(&mut self) -> Option<String> {
        self.started.iter_mut().find_map(|child| {
            let status = child.take_exit_status()?;
            // A killed process has not logged the cause.
            let cause = match status.code() {
                Some(1..) => child.last_log_line(),
                _ => format!("its log is {}", child.log.display()),
            };
            Some(format!("{} ended ({status}): {cause}", child.name))
        })
    }

    /// Reports ended processes on stderr until `end` completes.
    pub(super) async fn watch_until(&mut self, folder: &Path, end: impl Future<Output = ()>) {
        let mut end = std::pin::pin!(end);
        loop {
            tokio::select! {
                () = &mut end => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            while let Some(ended) = self.next_ended() {
                crate::output::note_lines(&format!(
                    "{ended}\nto start it again, run its command from {}/dev.json",
                    folder.display()
                ));
            }
        }
    }

    /// Ends all processes: first the agents, so that they can disconnect from the nodes, then the nodes, then the keeper and
    /// with it the session processes, which are found by their directory `folder`.
    pub(super) async fn end(&mut self, folder: &Path) {
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        for child in self.started.iter_mut().rev() {
            if child.exit_status.is_some() {
                continue;
            }
            if let Some(pid) = child
                .process
                .id()
                .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
            {
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        for child in self.started.iter_mut().rev() {
            let wait = tokio::time::timeout_at(deadline, child.process.wait());
            if wait.await.is_err() {
                let _ = child.process.kill().await;
            }
        }
        // Listed before they are killed: an exiting process has no arguments left to be found by,
        // but still holds its ports.
        let mut running = processes_in(folder);
        let _ = self.keeper.kill().await;
        let deadline = Instant::now() + SESSIONS_END_TIMEOUT;
        while !running.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            running.retain(is_running);
            for process in processes_in(folder) {
                if running.iter().all(|known| known.pid != process.pid) {
                    running.push(process);
                }
            }
        }
    }
}

/// Returns whether a thread of the process still runs: the first one can be a zombie while others go on.
fn is_running(process: &Process) -> bool {
    process.tasks().is_ok_and(|threads| {
        threads
            .flatten()
            .any(|thread| thread.stat().is_ok_and(|stat| !matches!(stat.state, 'Z' | 'X')))
    })
}

/// Returns the processes that belong to the cluster in `folder`: Regent's own, by their arguments. A shim
/// outlives the processes of its session.
fn processes_in(folder: &Path) -> Vec<Process> {
    let folder = folder.to_string_lossy();
    let own = std::env::current_exe().ok();
    let uses_folder = |process: &Process| {
        let is_regent = own.is_some() && process.exe().ok() == own;
        is_regent
            && process
                .cmdline()
                .is_ok_and(|args| args.iter().any(|arg| arg.contains(&*folder)))
    };
    let Ok(processes) = all_processes() else {
        return Vec::new();
    };
    processes
        .filter_map(Result::ok)
        .filter(|process| {
            process.pid().unsigned_abs() != std::process::id() && is_running(process) && uses_folder(process)
        })
        .collect()
}
