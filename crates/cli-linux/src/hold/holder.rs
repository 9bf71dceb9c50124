//! The `hold` process after it has acquired the lease: starts the watchdog, reports each renewal to it, and forwards
//! signals. Kills the program itself if the watchdog has ended.
//!
//! Invariant: a renewal is reported only after the cluster has acknowledged it, so the watchdog never overestimates the
//! validity of the lease. When the validity ends, this process kills the program's group too, whatever the watchdog does.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener as StdListener};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::task::Poll;
use std::time::Duration;

use anyhow::Context as _;
use regent_client::clock::boot_ms;
use regent_client::guard::validity_ms;
use regent_client::{Leadership, LeadershipStatus};
use regent_linux::lifeline::ProcessId;
use regent_linux::watchdog::KillSchedule;
use regent_types::duration::HumanDuration;
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal as Stream, signal};

use super::exit_code::{HOLD_FAILED, LEASE_LOST, NOT_EXECUTABLE, NOT_FOUND};
use super::group::ProcessGroup;
use super::messages::{WatchdogCommand, WatchdogEvent};
use super::{HoldArgs, signals, terminal};
use crate::{output, secrets};

/// Timeout for the watchdog to start and connect.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for sending a message to the watchdog. The socket buffers thousands of messages, so a full buffer means that the
/// watchdog hangs.
const SEND_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which the end of processes is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a process to end after SIGKILL. Only a process that is blocked in the kernel needs long.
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

/// The started program, as reported by the watchdog.
#[derive(Clone, Copy)]
struct Program {
    group: ProcessGroup,
    /// `None` if the program had already ended when the report arrived.
    leader: Option<ProcessId>,
}

struct Holder {
    leadership: Leadership,
    schedule: KillSchedule,
    watchdog: Child,
    events: tokio::io::Lines<BufReader<OwnedReadHalf>>,
    commands: OwnedWriteHalf,
    program: Option<Program>,
    /// Latest end of the lease's validity that was reported to the watchdog.
    valid_until: u64,
    lease_lost: bool,
    /// True after this process has killed the program because the validity has ended.
    killed: bool,
}

/// Runs the program while holding the lease. Returns the exit code for `hold`.
pub(super) async fn run(
    leadership: Leadership,
    args: &HoldArgs,
    signals: &mut ForwardedSignals,
) -> (anyhow::Result<u8>, Leadership) {
    let at_least = args.at_least.map(HumanDuration::duration).unwrap_or_default();
    let release_at = tokio::time::Instant::now() + at_least;
    match Holder::start(leadership, args).await {
        Ok(mut holder) => {
            let code = holder.watch(&args.program, signals).await;
            // The watchdog exits after its last message.
            let _ = holder.watchdog.wait();
            // If the program could not be started, release the lease immediately: another machine may be able to start it.
            if code.is_ok() && holder.program.is_some() {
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
    async fn start(leadership: Leadership, args: &HoldArgs) -> Result<Self, (anyhow::Error, Leadership)> {
        let validity_ms = validity_ms(args.ttl.millis());
        let environment = [
            ("REGENT_LEASE_NAME", leadership.lease().to_string()),
            ("REGENT_LEASE_TOKEN", leadership.token().to_string()),
        ];
        match start_watchdog(validity_ms, &environment, args).await {
            Ok((watchdog, stream)) => {
                let (reader, commands) = stream.into_split();
                Ok(Self {
                    schedule: KillSchedule::new(validity_ms),
                    watchdog,
                    events: BufReader::new(reader).lines(),
                    commands,
                    program: None,
                    valid_until: leadership.valid_until(),
                    lease_lost: false,
                    killed: false,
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
                            self.program = None;
                            return Ok(report_start_failure(program, errno));
                        }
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
                () = tokio::time::sleep(remaining), if !self.killed => self.kill_program(),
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
                output::error(&anyhow::anyhow!("lost the lease: {loss}; stopping the program"));
                self.send(WatchdogCommand::LeaseLost).await
            }
        }
    }

    async fn program_started(&mut self, pid: i32) -> io::Result<()> {
        let group = ProcessGroup::new(pid).ok_or(io::ErrorKind::InvalidData)?;
        self.program = Some(Program {
            group,
            leader: u32::try_from(pid).ok().and_then(|pid| ProcessId::of(pid).ok()),
        });
        let owner = terminal::pass_to(group).map_or(0, |own| own.as_raw_nonzero().get());
        self.send(WatchdogCommand::TerminalOwner(owner)).await
    }

    /// Returns the exit code of the program, or [`LEASE_LOST`] if it was stopped because of the lease.
    fn exit_code(&self, code: u8, lease_ended: bool) -> u8 {
        if !(self.lease_lost || lease_ended || self.killed) {
            return code;
        }
        if !self.lease_lost {
            output::error(&anyhow::anyhow!(
                "the lease was not renewed in time, so the program was stopped"
            ));
        }
        LEASE_LOST
    }

    /// Kills the program when the validity of the lease ends. The watchdog should have stopped it before.
    fn kill_program(&mut self) {
        self.killed = true;
        if let Some(group) = self.program_group() {
            let _ = group.signal(Signal::KILL);
        }
    }

    async fn send(&mut self, command: WatchdogCommand) -> io::Result<()> {
        let line = format!("{command}\n");
        tokio::time::timeout(SEND_TIMEOUT, self.commands.write_all(line.as_bytes()))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Kills the program if the watchdog has ended or does not respond, and waits for its end.
    async fn stop_without_watchdog(&mut self) -> anyhow::Result<u8> {
        let _ = self.watchdog.kill();
        // The kernel kills a frozen watchdog at this time.
        let is_lease_over = boot_ms() + self.schedule.kill_ms >= self.valid_until;
        if let Some(group) = self.program_group() {
            let _ = group.signal(Signal::KILL);
            let deadline = tokio::time::Instant::now() + KILL_TIMEOUT;
            while group.is_alive().unwrap_or(true) {
                if tokio::time::Instant::now() >= deadline {
                    anyhow::bail!("the watchdog has ended, and the program still runs after SIGKILL");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        if self.lease_lost || self.killed || is_lease_over {
            return Ok(self.exit_code(LEASE_LOST, true));
        }
        anyhow::bail!("the watchdog has ended, so the program was stopped")
    }

    /// Returns the process group of the program. The watchdog reports it before the program starts.
    fn program_group(&self) -> Option<ProcessGroup> {
        let Program { group, leader } = self.program?;
        let number = group.pid().as_raw_nonzero().get().unsigned_abs();
        // If another process has this PID now, the program's group is empty and its number was reused.
        let is_reused = ProcessId::of(number).is_ok_and(|now| leader != Some(now));
        (!is_reused).then_some(group)
    }
}

/// Starts the watchdog and waits for its connection.
async fn start_watchdog(
    validity_ms: u64,
    environment: &[(&str, String)],
    args: &HoldArgs,
) -> anyhow::Result<(Child, UnixStream)> {
    // An abstract socket needs no writable directory. Any process on this machine can connect to it, so check the PID.
    let socket = secrets::random("regent-hold-");
    let listener = SocketAddr::from_abstract_name(&socket)
        .and_then(|address| StdListener::bind_addr(&address))
        .and_then(|listener| {
            listener.set_nonblocking(true)?;
            UnixListener::from_std(listener)
        })
        .context("cannot create a socket for the watchdog")?;
    let mut watchdog = Command::new(super::own_executable())
        .args([
            "internal",
            "watchdog",
            "--validity-ms",
            &validity_ms.to_string(),
            "--socket",
        ])
        .arg(&socket)
        .args(args.pid_namespace.then_some("--pid-namespace"))
        .arg("--")
        .args(&args.program)
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .process_group(0)
        .spawn()
        .context("cannot start the watchdog")?;
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted.context("cannot accept the connection of the watchdog")?;
                let peer = stream.peer_cred().context("cannot identify the watchdog")?.pid();
                if peer.and_then(|pid| u32::try_from(pid).ok()) == Some(watchdog.id()) {
                    return Ok((watchdog, stream));
                }
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {
                let exit_status = watchdog.try_wait().context("cannot check the watchdog")?;
                if exit_status.is_some() || tokio::time::Instant::now() >= deadline {
                    let _ = watchdog.kill();
                    let _ = watchdog.wait();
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
