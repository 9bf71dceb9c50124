//! The `hold` process after it has acquired the lease: starts the watchdog, reports each renewal to it, and forwards
//! signals. Kills the program and its descendants itself if the watchdog has ended.
//!
//! Invariant: a renewal is reported only after the cluster has acknowledged it, so the watchdog never overestimates the
//! validity of the lease. The lease is released only after all descendants of this process have ended.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener};
use std::task::Poll;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::clock::boot_ms;
use regent_client::guard::validity_ms;
use regent_client::{Leadership, LeadershipStatus};
use regent_linux::watchdog::KillSchedule;
use regent_types::duration::HumanDuration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal as Stream, signal};

use super::descendants::Descendants;
use super::exit_code::{HOLD_FAILED, LEASE_LOST, NOT_EXECUTABLE, NOT_FOUND};
use super::group::ProcessGroup;
use super::messages::{WatchdogCommand, WatchdogEvent};
use super::watchdog::WatchdogArgs;
use super::{HoldArgs, signals, terminal};
use crate::{output, secrets};

/// Timeout for the watchdog to start and connect.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending a message to the watchdog. The socket buffers thousands of messages, so a full buffer means that the
/// watchdog hangs.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which the end of processes is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for a process to end after SIGKILL, if the lease has ended anyway. Only a process that is blocked in the kernel
/// needs long.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives the signals that are forwarded to the program.
pub(super) struct ForwardedSignals(Vec<(i32, Stream)>);

impl ForwardedSignals {
    pub(super) fn new() -> io::Result<Self> {
        signals::forwarded()?
            .into_iter()
            .map(|kind| Ok((kind.as_raw_value(), signal(kind)?)))
            .collect::<io::Result<_>>()
            .map(Self)
    }

    /// Waits for the next signal and returns its number.
    pub(super) async fn next(&mut self) -> i32 {
        poll_fn(|context| {
            for (number, stream) in &mut self.0 {
                if let Poll::Ready(Some(())) = stream.poll_recv(context) {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// The backstop, the watchdog and all processes below them.
struct Processes {
    descendants: Descendants,
    /// Pid of the backstop.
    backstop: u32,
}

struct Holder {
    leadership: Leadership,
    schedule: KillSchedule,
    processes: Processes,
    events: tokio::io::Lines<BufReader<OwnedReadHalf>>,
    commands: OwnedWriteHalf,
    has_started: bool,
    /// Process group that gave its terminal to the program.
    terminal_owner: Option<ProcessGroup>,
    /// Latest end of the lease's validity that was reported to the watchdog.
    valid_until: u64,
    lease_lost: bool,
}

/// Runs the program while holding the lease. Returns the exit code for `hold`.
pub(super) async fn run(
    leadership: Leadership,
    args: &HoldArgs,
    signals: &mut ForwardedSignals,
) -> (anyhow::Result<u8>, Leadership) {
    let at_least = args.at_least.map_or_default(HumanDuration::duration);
    let release_at = tokio::time::Instant::now() + at_least;
    match Holder::start(leadership, args).await {
        Ok(mut holder) => {
            let code = holder.watch(&args.program, signals).await;
            // After the last message of the watchdog, only it and the backstop are left.
            let ended = holder.kill_all().await;
            let code = code.and_then(|code| ended.map(|()| code));
            // If the program could not be started, release the lease immediately: another machine may be able to start it.
            if code.is_ok() && holder.has_started {
                tokio::select! {
                    () = tokio::time::sleep_until(release_at) => {}
                    () = wait_until_lost(&holder.leadership) => {}
                    _ = signals.next() => {}
                }
            }
            (code, holder.leadership)
        }
        Err((error, leadership)) => (Err(error), leadership),
    }
}

async fn wait_until_lost(leadership: &Leadership) {
    let mut changes = leadership.changes();
    let _ = changes
        .wait_for(|standing| matches!(standing, LeadershipStatus::Lost(_)))
        .await;
}

impl Holder {
    #[expect(clippy::result_large_err, reason = "the caller releases the lease")]
    async fn start(leadership: Leadership, args: &HoldArgs) -> Result<Self, (anyhow::Error, Leadership)> {
        let validity_ms = validity_ms(args.ttl.millis());
        let environment = [
            ("REGENT_LEASE_NAME", leadership.lease().to_string()),
            ("REGENT_LEASE_TOKEN", leadership.token().to_string()),
        ];
        match start_watchdog(validity_ms, &environment, args).await {
            Ok((processes, stream)) => {
                let (reader, commands) = stream.into_split();
                Ok(Self {
                    schedule: KillSchedule::new(validity_ms),
                    processes,
                    events: BufReader::new(reader).lines(),
                    commands,
                    has_started: false,
                    terminal_owner: None,
                    valid_until: leadership.valid_until(),
                    lease_lost: false,
                    leadership,
                })
            }
            Err(error) => Err((error, leadership)),
        }
    }

    /// Forwards renewals and signals to the watchdog until the program has ended. Returns the exit code for `hold`.
    async fn watch(&mut self, program: &[OsString], signals: &mut ForwardedSignals) -> anyhow::Result<u8> {
        let mut changes = self.leadership.changes();
        let initial = changes.borrow_and_update().clone();
        let mut sent = self.report_lease(initial).await;
        while sent.is_ok() {
            let remaining = Duration::from_millis(self.valid_until.saturating_sub(boot_ms()));
            tokio::select! {
                // Check the watchdog first: after this process was frozen, the program may have ended already.
                biased;
                line = self.events.next_line() => {
                    let Some(event) = line.ok().flatten().and_then(|line| line.parse().ok()) else {
                        return self.stop_without_watchdog().await;
                    };
                    match event {
                        WatchdogEvent::Started(pid) => sent = self.program_started(pid).await,
                        WatchdogEvent::StartFailed(errno) => {
                            self.has_started = false;
                            return Ok(report_start_failure(program, errno));
                        }
                        WatchdogEvent::TooLate if self.lease_lost => return Ok(LEASE_LOST),
                        WatchdogEvent::TooLate => {
                            anyhow::bail!("the lease expires too soon to start the program: use a longer --ttl")
                        }
                        WatchdogEvent::Exited { code, lease_ended } => {
                            return Ok(self.exit_code(code, lease_ended));
                        }
                    }
                }
                Ok(()) = changes.changed() => {
                    let status = changes.borrow_and_update().clone();
                    sent = self.report_lease(status).await;
                }
                signal = signals.next() => sent = self.send(WatchdogCommand::Signal(signal)).await,
                // The watchdog should have stopped the program before.
                () = tokio::time::sleep(remaining) => break,
            }
        }
        self.stop_without_watchdog().await
    }

    /// Reports a change of the lease to the watchdog.
    async fn report_lease(&mut self, status: LeadershipStatus) -> io::Result<()> {
        match status {
            LeadershipStatus::Valid { until } => {
                self.valid_until = until;
                self.send(WatchdogCommand::ValidUntil(until)).await
            }
            // The watchdog knows the end of the validity and has stopped the program before it.
            LeadershipStatus::Lapsed => Ok(()),
            LeadershipStatus::Lost(loss) => {
                self.lease_lost = true;
                output::note(&format!("lost the lease: {loss}; stopping the program"));
                self.send(WatchdogCommand::LeaseLost).await
            }
        }
    }

    async fn program_started(&mut self, pid: i32) -> io::Result<()> {
        let group = ProcessGroup::new(pid).ok_or(io::ErrorKind::InvalidData)?;
        self.has_started = true;
        let owner = terminal::pass_to(group).map_or(0, |own| own.as_raw_nonzero().get());
        self.terminal_owner = ProcessGroup::new(owner);
        self.send(WatchdogCommand::TerminalOwner(owner)).await
    }

    /// Returns the exit code of the program, or [`LEASE_LOST`] if it was stopped because of the lease.
    fn exit_code(&self, code: u8, lease_ended: bool) -> u8 {
        if !(self.lease_lost || lease_ended) {
            return code;
        }
        if !self.lease_lost {
            output::error(&anyhow::anyhow!(
                "the lease was not renewed in time, so the program was stopped"
            ));
        }
        LEASE_LOST
    }

    async fn send(&mut self, command: WatchdogCommand) -> io::Result<()> {
        let line = format!("{command}\n");
        tokio::time::timeout(SEND_TIMEOUT, self.commands.write_all(line.as_bytes()))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Kills the program if the watchdog has ended or does not respond, and waits for its end.
    async fn stop_without_watchdog(&mut self) -> anyhow::Result<u8> {
        // The kernel kills a frozen watchdog at this time.
        let is_lease_over = boot_ms() + self.schedule.kill_ms >= self.valid_until;
        self.kill_all().await?;
        if self.lease_lost || is_lease_over {
            return Ok(self.exit_code(LEASE_LOST, true));
        }
        anyhow::bail!("the watchdog has ended, so the program was stopped")
    }

    /// Kills all descendants, waits for their end, and takes the terminal back. The lease is kept for as long as one of them survives.
    async fn kill_all(&mut self) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + KILL_TIMEOUT;
        // The backstop ends last, because this process may be killed too.
        let Processes {
            descendants,
            backstop,
        } = &mut self.processes;
        while !descendants.kill(Some(*backstop)).unwrap_or(false) {
            anyhow::ensure!(
                self.leadership.is_valid() || tokio::time::Instant::now() < deadline,
                "the lease has ended, and a process of the program still runs after SIGKILL"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The watchdog does this only if it ends normally.
        if let Some(owner) = self.terminal_owner {
            terminal::restore(owner);
        }
        Ok(())
    }
}

/// Starts the backstop, which starts the watchdog, and waits for the connection of the watchdog.
async fn start_watchdog(
    validity_ms: u64,
    environment: &[(&str, String)],
    args: &HoldArgs,
) -> anyhow::Result<(Processes, UnixStream)> {
    // An abstract socket needs no writable directory. Any process on this machine can connect to it, so check the PID.
    let socket = secrets::random("regent-hold-");
    let listener = SocketAddr::from_abstract_name(&socket)
        .and_then(|address| StdListener::bind_addr(&address))
        .and_then(|listener| {
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        })
        .context("cannot create a socket for the watchdog")?;
    let mut descendants = Descendants::adopt().context("cannot follow the descendants of the program")?;
    let watchdog = WatchdogArgs {
        socket,
        validity_ms,
        pid_namespace: args.pid_namespace,
        program: args.program.clone(),
    };
    let mut backstop = watchdog
        .command(&["backstop"])
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .spawn()
        .context("cannot start the watchdog")?;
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

/// Prints why the program could not be started, and returns the exit code.
fn report_start_failure(program: &[OsString], errno: i32) -> u8 {
    if errno == 0 {
        return HOLD_FAILED;
    }
    let error = io::Error::from_raw_os_error(errno);
    let code = match error.kind() {
        io::ErrorKind::NotFound => NOT_FOUND,
        // The machine lacks memory or processes; the program may be fine.
        io::ErrorKind::OutOfMemory | io::ErrorKind::WouldBlock => HOLD_FAILED,
        _ => NOT_EXECUTABLE,
    };
    let name = program[0].display().to_string();
    output::error(&anyhow::Error::new(error).context(name));
    code
}
