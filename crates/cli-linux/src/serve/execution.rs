//! Runs the file of one command under the [`Supervisor`] of `lease hold`, with the agent's lease.
//!
//! After a request to stop, the action's process group gets SIGTERM, and the lease is still renewed. If the action outlasts
//! [`STOP_TIMEOUT`], the watchdog ends it as after a lost lease.
//!
//! Invariant: an action that was signalled has given up, whatever its exit code is. So its command does not complete.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::clock::boot_ms;
use regent_client::custom_agent::Validity;
use regent_client::{ActionResult, HandlerError, ReceivedCommand};
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, LeaseName};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::time::Instant;

use super::capture::Capture;
use super::directory::Directory;
use crate::hold::messages::WatchdogCommand;
use crate::hold::supervisor::{Ending, Holder, Program, Supervisor};

/// Time that an action has for its clean-up after a cancel or a timeout.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Variables that have the agent's token, or lead to it. A `regent` command in an action must not act as the agent.
const OWN_VARIABLES: [&str; 5] = [
    "REGENT_TOKEN",
    "REGENT_TOKEN_FILE",
    "REGENT_JOIN_TOKEN_FILE",
    "REGENT_DATA",
    "REGENT_CONFIG",
];
/// Size of one read from a pipe.
const CHUNK_BYTES: usize = 16 << 10;
/// Bytes that are read from a pipe after the action has ended: the most that a pipe holds, unless root has enlarged it.
const MAX_REMAINING_BYTES: usize = 1 << 20;

/// Settings that all commands share.
pub(super) struct Executor {
    pub(super) agent: AgentId,
    pub(super) directory: Directory,
    pub(super) ttl: HumanDuration,
}

impl Executor {
    /// Runs a command until all its processes have ended.
    pub(super) async fn execute(
        self: Arc<Self>,
        command: ReceivedCommand,
    ) -> Result<ActionResult, HandlerError> {
        // The sender gets only the text of an error, so it must have the causes.
        self.run(&command)
            .await
            .map_err(|error| format!("{error:#}").into())
    }

    async fn run(&self, command: &ReceivedCommand) -> anyhow::Result<ActionResult> {
        let file = self.directory.find(&command.action)?;
        let sender = command.sender.as_ref().map_or_default(ToString::to_string);
        tracing::info!(command = %command.id, action = command.action, sender, "running an action");
        let payload = payload_file(&command.payload_text).context("cannot pass the payload")?;
        let (stdout, stdout_writer) = Pipe::new().context("cannot create a pipe")?;
        let (stderr, stderr_writer) = Pipe::new().context("cannot create a pipe")?;
        let program = Program {
            words: vec![file.into()],
            lease: LeaseName::of_agent(&self.agent),
            token: command.token,
            ttl_ms: self.ttl.millis(),
            pid_namespace: false,
            gets_terminal: false,
        };
        let prepare = |process: &mut Command| {
            for name in OWN_VARIABLES {
                process.env_remove(name);
            }
            process
                .env("REGENT_AGENT", self.agent.as_str())
                .env("REGENT_ACTION", &command.action)
                .env("REGENT_COMMAND_ID", command.id.as_str())
                .env("REGENT_SENDER", sender)
                .env("REGENT_ATTEMPT", command.attempt.to_string())
                .stdin(payload)
                .stdout(stdout_writer)
                .stderr(stderr_writer);
        };
        let mut supervisor = Supervisor::start(program, prepare).await?;

        let mut holder = CommandHolder::new(command);
        let mut output = Output {
            stdout,
            stderr,
            capture: Capture::default(),
            command,
        };
        let ending = tokio::select! {
            biased;
            ending = supervisor.run(&mut holder) => ending,
            never = output.read() => match never {},
        };
        let capture = output.finish();
        // Without a report of the watchdog, the action may have been killed because of the lease.
        let has_lost_lease = ending.is_err() && boot_ms() >= holder.valid_until();
        let was_stopped = match ending {
            // A request to stop can arrive after the action has ended.
            Ok(Ending::Exited(_)) => supervisor.has_signalled(),
            _ => holder.was_signalled(),
        };
        if was_stopped || has_lost_lease {
            command.give_up();
        }
        let summary = match ending? {
            Ending::Exited(0) if !was_stopped => return Ok(capture.result()),
            Ending::Exited(code) => format!("the action exited with code {code}"),
            Ending::StartFailed(errno) => start_failure(errno),
            Ending::LeaseLost if was_stopped => {
                "the action did not end after SIGTERM, and was killed".to_owned()
            }
            Ending::LeaseLost | Ending::NotRenewed | Ending::TooLate => {
                command.give_up();
                "the action was stopped, because the agent's lease was lost or not renewed in time".to_owned()
            }
        };
        anyhow::bail!(capture.error(&summary))
    }
}

/// Returns a file in memory. Unlike a pipe, it needs no writer that waits for the action to read.
fn payload_file(payload: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("payload", MemfdFlags::CLOEXEC)?);
    file.write_all(payload.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

fn start_failure(errno: i32) -> String {
    let error = io::Error::from_raw_os_error(errno);
    match error.kind() {
        _ if errno == 0 => "cannot start the action".to_owned(),
        io::ErrorKind::NotFound => {
            "cannot start the action: its interpreter is not installed; check its first line".to_owned()
        }
        _ => format!("cannot start the action: {error}"),
    }
}

/// Translates the validity of a command for the watchdog.
struct CommandHolder {
    validity: watch::Receiver<Validity>,
    /// Last end of the validity that was passed on.
    reported: Option<u64>,
    stop: Stop,
}

/// Progress of a request to stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    NotRequested,
    Terminated { kill_at: Instant },
    Killed,
}

impl CommandHolder {
    fn new(command: &ReceivedCommand) -> Self {
        Self {
            validity: command.validity(),
            reported: None,
            stop: Stop::NotRequested,
        }
    }

    fn was_signalled(&self) -> bool {
        self.stop != Stop::NotRequested
    }
}

impl Holder for CommandHolder {
    fn valid_until(&self) -> u64 {
        self.validity.borrow().until
    }

    async fn next_command(&mut self) -> WatchdogCommand {
        loop {
            let validity = *self.validity.borrow_and_update();
            if self.reported.replace(validity.until) != Some(validity.until) {
                return match validity.until {
                    0 => WatchdogCommand::LeaseLost,
                    until => WatchdogCommand::ValidUntil(until),
                };
            }
            // The command keeps the sender alive, so `changed` cannot fail.
            let changed = self.validity.changed();
            match self.stop {
                Stop::NotRequested if validity.is_stop_requested => {
                    self.stop = Stop::Terminated {
                        kill_at: Instant::now() + STOP_TIMEOUT,
                    };
                    return WatchdogCommand::Signal(Signal::TERM.as_raw());
                }
                Stop::Terminated { kill_at } => {
                    if tokio::time::timeout_at(kill_at, changed).await.is_err() {
                        self.stop = Stop::Killed;
                        return WatchdogCommand::LeaseLost;
                    }
                }
                Stop::NotRequested | Stop::Killed => drop(changed.await),
            }
        }
    }
}

/// Both outputs of a running action.
struct Output<'a> {
    stdout: Pipe,
    stderr: Pipe,
    capture: Capture,
    command: &'a ReceivedCommand,
}

impl Output<'_> {
    /// Reads both pipes, so that the action never blocks on one. Cancel safe.
    async fn read(&mut self) -> ! {
        loop {
            tokio::select! {
                bytes = self.stdout.next() => self.capture.add_stdout(bytes),
                bytes = self.stderr.next() => if let Some(line) = self.capture.add_stderr(bytes) {
                    self.command.progress(line, None);
                },
            }
        }
    }

    /// Reads the rest after the action has ended.
    fn finish(mut self) -> Capture {
        self.capture.add_stdout(&self.stdout.remaining());
        let mut stderr = self.stderr.remaining();
        // The last line may lack its line break.
        stderr.push(b'\n');
        if let Some(line) = self.capture.add_stderr(&stderr) {
            self.command.progress(line, None);
        }
        self.capture
    }
}

/// The reading end of an output.
struct Pipe {
    receiver: pipe::Receiver,
    chunk: Vec<u8>,
}

impl Pipe {
    /// Also returns the writing end.
    fn new() -> io::Result<(Self, OwnedFd)> {
        let (sender, receiver) = pipe::pipe()?;
        let chunk = vec![0; CHUNK_BYTES];
        Ok((Self { receiver, chunk }, sender.into_blocking_fd()?))
    }

    /// Waits for bytes, and forever once the pipe is closed.
    async fn next(&mut self) -> &[u8] {
        match self.receiver.read(&mut self.chunk).await {
            Ok(0) | Err(_) => std::future::pending().await,
            Ok(length) => &self.chunk[..length],
        }
    }

    /// Returns the bytes in the pipe. Does not wait for its end: the action may have passed it to a process that is no descendant,
    /// such as the master connection of `ssh`.
    fn remaining(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        // Not through tokio, which may not have noticed the last bytes yet.
        while bytes.len() < MAX_REMAINING_BYTES
            && let Ok(length @ 1..) = rustix::io::read(&self.receiver, &mut self.chunk[..])
        {
            bytes.extend_from_slice(&self.chunk[..length]);
        }
        bytes
    }
}
