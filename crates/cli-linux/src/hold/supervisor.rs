//! Runs one program under a lease that this process holds: starts the watchdog, and passes renewals and signals on to it. Kills
//! the program and its descendants itself if the watchdog has ended. `lease hold` and `agent serve` both use it.
//!
//! Invariant: a renewal is reported only after the cluster has acknowledged it, so the watchdog never overestimates the
//! validity of the lease. A process supervises one program at a time, because all its new descendants count as that program's.

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::clock::boot_ms;
use regent_client::guard::validity_ms;
use regent_linux::watchdog::KillSchedule;
use regent_types::{FencingToken, LeaseName};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};

use super::descendants::Descendants;
use super::group::ProcessGroup;
use super::messages::{WatchdogCommand, WatchdogEvent};
use super::terminal;
use super::watchdog::WatchdogArgs;
use crate::secrets;

/// Timeout for the watchdog to start and connect.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending a message to the watchdog. The socket buffers thousands of messages, so a full buffer means that the
/// watchdog hangs.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest interval at which the end of processes is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// First such interval, which then doubles. The helper processes normally end within it.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Timeout for a process to end after SIGKILL, if the lease has ended anyway. Only a process that is blocked in the kernel
/// needs long.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A program, and the lease under which it runs.
pub(crate) struct Program {
    /// The executable, followed by its arguments.
    pub(crate) words: Vec<OsString>,
    pub(crate) lease: LeaseName,
    pub(crate) token: FencingToken,
    pub(crate) ttl_ms: u64,
    pub(crate) pid_namespace: bool,
    /// Whether the program gets the terminal of this process, if there is one.
    pub(crate) gets_terminal: bool,
}

/// The holder of the lease, which decides how long the program may run.
pub(crate) trait Holder {
    /// Returns the end of the lease's validity by [`boot_ms`]; 0 if it is lost.
    fn valid_until(&self) -> u64;

    /// Waits for the next message to the watchdog. The first call returns the state of the lease immediately. Must be cancel safe.
    fn next_command(&mut self) -> impl Future<Output = WatchdogCommand>;
}

/// Way in which a program has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Its exit code, or 128 + N for signal N.
    Exited(u8),
    /// It could not be started, with this `errno`; 0 if the reason is on its standard error.
    StartFailed(i32),
    /// The remaining validity of the lease was too short to start it.
    TooLate,
    /// It was stopped after [`WatchdogCommand::LeaseLost`].
    LeaseLost,
    /// It was stopped because the lease was not renewed in time.
    NotRenewed,
}

/// The backstop, the watchdog and all processes below them.
struct Processes {
    descendants: Descendants,
    /// Pid of the backstop.
    backstop: u32,
}

/// A program with a running watchdog.
pub(crate) struct Supervisor {
    schedule: KillSchedule,
    processes: Processes,
    events: tokio::io::Lines<BufReader<OwnedReadHalf>>,
    commands: OwnedWriteHalf,
    gets_terminal: bool,
    /// Process group that gave its terminal to the program.
    terminal_owner: Option<ProcessGroup>,
    /// Latest end of the lease's validity that was reported to the watchdog.
    valid_until: u64,
    lease_lost: bool,
    has_started: bool,
    has_signalled: bool,
}

impl Supervisor {
    /// Starts the watchdog. The program inherits the environment and the standard files that `prepare` sets.
    pub(crate) async fn start(program: Program, prepare: impl FnOnce(&mut Command)) -> anyhow::Result<Self> {
        let watchdog = WatchdogArgs {
            socket: secrets::random("regent-hold-"),
            validity_ms: validity_ms(program.ttl_ms),
            pid_namespace: program.pid_namespace,
            program: program.words,
        };
        let mut backstop = watchdog.command(&["backstop"]);
        backstop.env("REGENT_LEASE_NAME", program.lease.to_string());
        backstop.env("REGENT_LEASE_TOKEN", program.token.to_string());
        prepare(&mut backstop);
        let (processes, stream) = start_watchdog(backstop, &watchdog.socket).await?;
        let (reader, commands) = stream.into_split();
        Ok(Self {
            schedule: KillSchedule::new(watchdog.validity_ms),
            processes,
            events: BufReader::new(reader).lines(),
            commands,
            gets_terminal: program.gets_terminal,
            terminal_owner: None,
            valid_until: 0,
            lease_lost: false,
            has_started: false,
            has_signalled: false,
        })
    }

    /// Lets the program run, and waits until it and all its descendants have ended.
    pub(crate) async fn run(&mut self, holder: &mut impl Holder) -> anyhow::Result<Ending> {
        let ending = self.watch(holder).await;
        // The kernel kills a frozen watchdog at this time.
        let is_lease_over = boot_ms() + self.schedule.kill_ms >= self.valid_until;
        self.kill_all(holder).await?;
        match ending {
            Some(ending) => Ok(ending),
            None if self.lease_lost => Ok(Ending::LeaseLost),
            None if is_lease_over => Ok(Ending::NotRenewed),
            None => anyhow::bail!("the watchdog has ended, so the program was stopped"),
        }
    }

    /// Returns false if the program certainly has not run.
    pub(crate) fn has_started(&self) -> bool {
        self.has_started
    }

    /// Returns true if a signal of the holder has reached the program.
    pub(crate) fn has_signalled(&self) -> bool {
        self.has_signalled
    }

    /// Passes the holder's commands on until the watchdog reports the end. Returns `None` if it has ended or does not respond.
    async fn watch(&mut self, holder: &mut impl Holder) -> Option<Ending> {
        self.valid_until = holder.valid_until();
        loop {
            let remaining = Duration::from_millis(self.valid_until.saturating_sub(boot_ms()));
            let sent = tokio::select! {
                // Check the watchdog first: after this process was frozen, the program may have ended already.
                biased;
                line = self.events.next_line() => match line.ok()??.parse().ok()? {
                    WatchdogEvent::Started(pid) => self.program_started(pid).await,
                    WatchdogEvent::Signalled => {
                        self.has_signalled = true;
                        Ok(())
                    }
                    WatchdogEvent::StartFailed(errno) => {
                        self.has_started = false;
                        return Some(Ending::StartFailed(errno));
                    }
                    WatchdogEvent::TooLate | WatchdogEvent::Exited { lease_ended: true, .. } if self.lease_lost => {
                        return Some(Ending::LeaseLost);
                    }
                    WatchdogEvent::TooLate => return Some(Ending::TooLate),
                    WatchdogEvent::Exited { lease_ended: true, .. } => return Some(Ending::NotRenewed),
                    WatchdogEvent::Exited { code, .. } => return Some(Ending::Exited(code)),
                },
                command = holder.next_command() => self.send(command).await,
                // The watchdog should have stopped the program before.
                () = tokio::time::sleep(remaining) => return None,
            };
            // A watchdog that has ended may have left its report.
            if sent.is_err_and(|error| error.kind() != io::ErrorKind::BrokenPipe) {
                return None;
            }
        }
    }

    async fn program_started(&mut self, pid: i32) -> io::Result<()> {
        let group = ProcessGroup::new(pid).ok_or(io::ErrorKind::InvalidData)?;
        self.has_started = true;
        let owner = self.gets_terminal.then(|| terminal::pass_to(group)).flatten();
        let owner = owner.map_or(0, |own| own.as_raw_nonzero().get());
        self.terminal_owner = ProcessGroup::new(owner);
        self.send(WatchdogCommand::TerminalOwner(owner)).await
    }

    async fn send(&mut self, command: WatchdogCommand) -> io::Result<()> {
        match command {
            WatchdogCommand::ValidUntil(until) => self.valid_until = until,
            WatchdogCommand::LeaseLost => self.lease_lost = true,
            WatchdogCommand::Signal(_) | WatchdogCommand::TerminalOwner(_) => {}
        }
        let line = format!("{command}\n");
        tokio::time::timeout(SEND_TIMEOUT, self.commands.write_all(line.as_bytes()))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Kills all descendants, waits for their end, and takes the terminal back. The lease is kept for as long as one of them survives.
    async fn kill_all(&mut self, holder: &mut impl Holder) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + KILL_TIMEOUT;
        // The backstop ends last, because this process may be killed too.
        let Processes {
            descendants,
            backstop,
        } = &mut self.processes;
        let mut interval = FIRST_POLL_INTERVAL;
        while !descendants.kill(Some(*backstop)).unwrap_or(false) {
            anyhow::ensure!(
                boot_ms() < holder.valid_until() || tokio::time::Instant::now() < deadline,
                "the lease has ended, and a process of the program still runs after SIGKILL"
            );
            tokio::time::sleep(interval).await;
            interval = POLL_INTERVAL.min(interval * 2);
        }
        // The watchdog does this only if it ends normally.
        if let Some(owner) = self.terminal_owner {
            terminal::restore(owner);
        }
        Ok(())
    }
}

/// Starts the backstop, which starts the watchdog, and waits for the connection of the watchdog.
async fn start_watchdog(mut backstop: Command, socket: &str) -> anyhow::Result<(Processes, UnixStream)> {
    // An abstract socket needs no writable directory. Any process on this machine can connect to it, so check the PID.
    let listener = SocketAddr::from_abstract_name(socket)
        .and_then(|address| StdListener::bind_addr(&address))
        .and_then(|listener| {
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        })
        .context("cannot create a socket for the watchdog")?;
    let mut descendants = Descendants::adopt().context("cannot follow the descendants of the program")?;
    let mut backstop = backstop.spawn().context("cannot start the watchdog")?;
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted.context("cannot accept the connection of the watchdog")?;
                let peer = stream.peer_cred().context("cannot identify the watchdog")?.pid();
                let members = descendants.list().context("cannot identify the watchdog")?;
                if members.iter().any(|member| Some(member.process.pid.cast_signed()) == peer) {
                    return Ok((Processes { descendants, backstop: backstop.id() }, stream));
                }
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {
                let exit_status = backstop.try_wait().context("cannot check the watchdog")?;
                if exit_status.is_some() || tokio::time::Instant::now() >= deadline {
                    let _ = descendants.kill(None);
                    anyhow::bail!("the watchdog did not start: {exit_status:?}");
                }
            }
        }
    }
}
