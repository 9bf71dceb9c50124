//! The watchdog: parent process of the program. Stops the program and its descendants before another candidate can acquire
//! the lease, even if `hold` was killed or is frozen. If the watchdog is killed or frozen itself, `backstop` stops them.
//!
//! A single thread without tokio waits in `poll` for the socket to `hold`, for its children and for a timer. The
//! timer's clock continues while the machine is suspended, so the watchdog acts immediately after a resume. The watchdog
//! leads its own process group, so signals to `hold` or the program do not reach it.
//!
//! Invariant: the watchdog reports the end of the program only when it has no child left. It is a subreaper, so no
//! descendant is left either.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::Duration;

use nix::sys::signalfd::SignalFd;
use regent_client::clock::boot_ms;
use regent_linux::family::{send_kill, send_term};
use regent_linux::lifeline::poll_for;
use regent_linux::watchdog::{Action, Event, KillSchedule, KillTimer, Plan};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, wait};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use super::descendants::Descendants;
use super::group::ProcessGroup;
use super::launcher::{LaunchArgs, Stage, accept_from};
use super::messages::{MAX_LINE, WatchdogCommand, WatchdogEvent};
use super::{exit_code, signals, terminal};
use crate::{output, secrets};

/// Timeout for the first message of `hold`, which sends it immediately after the connection.
const FIRST_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which SIGKILL is repeated, for processes that the previous one has missed.
const KILL_INTERVAL: Duration = Duration::from_millis(10);
/// Time after SIGKILL at which remaining processes are reported. They belong to another user, or are blocked in the kernel.
const SURVIVOR_NOTICE_DELAY_MS: u64 = 5_000;
/// Replaces [`KILL_INTERVAL`] after that report.
const SURVIVOR_KILL_INTERVAL: Duration = Duration::from_secs(1);

/// Flags of `regent internal watchdog` and `backstop`.
#[derive(Debug, clap::Args)]
pub(super) struct WatchdogArgs {
    /// Name of the abstract socket of `hold`.
    #[arg(long)]
    pub(super) socket: String,
    /// Time in milliseconds for which the lease is valid after a renewal.
    #[arg(long)]
    pub(super) validity_ms: u64,
    /// Run the program in a PID namespace.
    #[arg(long)]
    pub(super) pid_namespace: bool,
    /// Program to run, with its arguments.
    #[arg(last = true, required = true)]
    pub(super) program: Vec<OsString>,
}

impl WatchdogArgs {
    /// Returns a command of `regent internal` with these flags, which leads its own process group.
    pub(super) fn command(&self, subcommand: &[&str]) -> Command {
        let mut command = Command::new(super::own_executable());
        command
            .arg("internal")
            .args(subcommand)
            .args(["--validity-ms", &self.validity_ms.to_string()])
            .args(["--socket", &self.socket])
            .args(self.pid_namespace.then_some("--pid-namespace"))
            .arg("--")
            .args(&self.program)
            .process_group(0);
        command
    }
}

/// Runs the watchdog.
pub(super) fn main(args: &WatchdogArgs, backstop_socket: &str) -> ExitCode {
    // After an error, the program must not run unwatched. The backstop kills it as soon as this socket closes.
    let Ok(mut backstop) = connect_to_backstop(backstop_socket) else {
        return ExitCode::FAILURE;
    };
    match Watchdog::start(args).and_then(Watchdog::run) {
        Ok(()) => {
            // Spares the backstop its search for descendants.
            let _ = backstop.write_all(b"\n");
            ExitCode::SUCCESS
        }
        // `hold` notices the closed socket and reports the failure. Stderr belongs to the program.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Waits until the backstop is ready. It kills all its descendants when the returned socket closes without a line.
fn connect_to_backstop(socket: &str) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket)?)?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

/// Connection to `hold`.
struct Connection {
    stream: UnixStream,
    /// Received bytes of an incomplete line.
    partial_line: Vec<u8>,
    /// Messages that have arrived together with the first one.
    early: Vec<WatchdogCommand>,
}

/// State of the terminal that the program may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Terminal {
    /// `hold` has not sent [`WatchdogCommand::TerminalOwner`] yet. The watchdog does not end before.
    Unknown,
    /// The program has no terminal.
    None,
    /// The terminal must be returned to this process group.
    BorrowedFrom(ProcessGroup),
}

/// Progress of killing the descendants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Killing {
    NotDue,
    Since(u64),
    /// Some have survived SIGKILL, and were reported.
    Survivors,
}

struct Watchdog {
    connection: Option<Connection>,
    kill_timer: KillTimer,
    /// The `errno` with which the program could not be started.
    start_failure: Option<i32>,
    plan: Plan,
    descendants: Descendants,
    child_events: SignalFd,
    /// Process group that the program leads.
    group: ProcessGroup,
    has_pid_namespace: bool,
    timer: OwnedFd,
    terminal: Terminal,
    killing: Killing,
    /// Exit code of the program, once it is reaped.
    code: Option<u8>,
}

impl Watchdog {
    fn start(args: &WatchdogArgs) -> io::Result<Self> {
        signals::survive_forwarded()?;
        let mut connection = Connection {
            stream: UnixStream::connect_addr(&SocketAddr::from_abstract_name(&args.socket)?)?,
            partial_line: Vec::new(),
            early: Vec::new(),
        };
        let valid_until = connection.receive_validity()?;
        connection.stream.set_nonblocking(true)?;
        let plan = Plan::new(KillSchedule::new(args.validity_ms), valid_until);
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )?;
        let kill_timer = KillTimer::new()?;
        let descendants = Descendants::adopt()?;
        let launch = LaunchArgs {
            socket: secrets::random("regent-launch-"),
            stage: if args.pid_namespace {
                Stage::Unshare
            } else {
                Stage::Exec
            },
            program: args.program.clone(),
        };
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&launch.socket)?)?;
        let pid = Pid::from_child(&launch.command().process_group(0).spawn()?);
        let group = ProcessGroup::new(pid.as_raw_nonzero().get()).expect("a child never has PID 1");
        let child_events = signals::child_events()?;
        connection.send(WatchdogEvent::Started(pid.as_raw_nonzero().get()));
        let mut watchdog = Self {
            connection: Some(connection),
            kill_timer,
            start_failure: None,
            plan,
            descendants,
            child_events,
            group,
            has_pid_namespace: args.pid_namespace,
            timer,
            terminal: Terminal::Unknown,
            killing: Killing::NotDue,
            code: None,
        };
        watchdog.start_failure = watchdog.permit_start(&listener)?;
        Ok(watchdog)
    }

    /// Lets the launcher start the program. Returns the `errno` if that failed, or `None` if the program runs.
    fn permit_start(&mut self, listener: &UnixListener) -> io::Result<Option<i32>> {
        let launcher = accept_from(listener, self.group.pid())?;
        // On a busy machine, the launcher can take longer than the first validity lasts.
        self.handle_commands();
        let Some(mut stream) = launcher else {
            // It has printed the reason.
            return Ok(Some(0));
        };
        if self.plan.next_action(boot_ms()).is_some() {
            if let Some(connection) = &mut self.connection {
                connection.send(WatchdogEvent::TooLate);
            }
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.kill_timer.set(self.plan.last_resort())?;
        // Both calls also fail if a forwarded signal has ended the launcher.
        let mut errno = [0; 4];
        let answered = stream
            .write_all(&[0])
            .and_then(|()| stream.read_exact(&mut errno));
        Ok(answered.ok().map(|()| i32::from_ne_bytes(errno)))
    }

    /// Carries out the plan until all descendants have ended.
    fn run(mut self) -> io::Result<()> {
        loop {
            self.kill_timer.set(self.plan.last_resort())?;
            let has_children = self.reap()?;
            if !has_children && self.terminal != Terminal::Unknown {
                self.finish();
                return Ok(());
            }
            while let Some(action) = self.plan.next_action(boot_ms()) {
                match action {
                    Action::Terminate => self.terminate()?,
                    Action::Kill => self.killing = Killing::Since(boot_ms()),
                }
            }
            if self.killing != Killing::NotDue {
                self.kill()?;
            }
            self.wait()?;
            self.handle_commands();
        }
    }

    /// Reaps the program and orphans. Returns whether a child is left.
    fn reap(&mut self) -> io::Result<bool> {
        self.child_events.read_signal()?;
        loop {
            let (pid, status) = match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
                Ok(Some(changed)) => changed,
                Ok(None) => return Ok(true),
                Err(Errno::CHILD) => return Ok(false),
                Err(errno) => return Err(errno.into()),
            };
            if self.code.is_some() || pid != self.group.pid() {
                continue;
            }
            if !status.stopped() {
                self.code = Some(exit_code::for_status(ExitStatus::from_raw(status.as_raw())));
                self.plan.handle(boot_ms(), Event::ProgramEnded);
            } else if matches!(self.terminal, Terminal::BorrowedFrom(_)) {
                // The user's shell does not know a program that was stopped from the terminal, and could not continue it.
                self.group.signal(Signal::CONT)?;
            }
        }
    }

    /// Sends SIGTERM to all descendants.
    fn terminate(&mut self) -> io::Result<()> {
        if self.has_pid_namespace && self.code.is_none() {
            // The init process of the namespace passes it on.
            let _ = self.group.terminate();
        } else {
            send_term(&self.descendants.list()?);
        }
        Ok(())
    }

    /// Sends SIGKILL to all descendants.
    fn kill(&mut self) -> io::Result<()> {
        let members = self.descendants.list()?;
        send_kill(&members);
        if let Killing::Since(since) = self.killing
            && boot_ms() >= since + SURVIVOR_NOTICE_DELAY_MS
            && let Some(survivor) = members.first()
        {
            self.killing = Killing::Survivors;
            let pid = survivor.process.pid;
            output::note(&format!(
                "cannot kill process {pid} of the program; waiting for its end"
            ));
        }
        Ok(())
    }

    /// Waits for a message, a change of a child or the next deadline.
    fn wait(&mut self) -> io::Result<()> {
        // A time in the past fires immediately, but 0 would disable the timer.
        let deadline = self.plan.next_deadline().map_or(0, |deadline| deadline.max(1));
        let deadline = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec {
                tv_sec: i64::try_from(deadline / 1_000).unwrap_or(i64::MAX),
                tv_nsec: i64::try_from(deadline % 1_000 * 1_000_000).expect("less than a second"),
            },
        };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &deadline)?;
        let mut fds = vec![
            PollFd::new(&self.timer, PollFlags::IN),
            PollFd::new(&self.child_events, PollFlags::IN),
        ];
        if let Some(connection) = &self.connection {
            fds.push(PollFd::new(&connection.stream, PollFlags::IN));
        }
        let timeout = match self.killing {
            Killing::NotDue => None,
            Killing::Since(_) => Some(KILL_INTERVAL),
            Killing::Survivors => Some(SURVIVOR_KILL_INTERVAL),
        };
        poll_for(&mut fds, timeout)
    }

    /// Handles all received messages, and the end of `hold`.
    fn handle_commands(&mut self) {
        let Some(connection) = &mut self.connection else {
            return;
        };
        let (commands, is_closed) = connection.receive();
        for command in commands {
            match command {
                WatchdogCommand::ValidUntil(time) => self.plan.handle(boot_ms(), Event::Renewed(time)),
                WatchdogCommand::LeaseLost => self.plan.handle(boot_ms(), Event::LeaseLost),
                WatchdogCommand::Signal(number) => {
                    if self.code.is_none()
                        && let Some(signal) = Signal::from_named_raw(number)
                    {
                        let _ = self.group.signal(signal);
                        connection.send(WatchdogEvent::Signalled);
                    }
                }
                WatchdogCommand::TerminalOwner(group) => {
                    self.terminal = ProcessGroup::new(group).map_or(Terminal::None, Terminal::BorrowedFrom);
                }
            }
        }
        if is_closed {
            self.connection = None;
            if self.terminal == Terminal::Unknown {
                self.terminal = Terminal::None;
            }
            if self.code.is_none() {
                self.plan.handle(boot_ms(), Event::HoldEnded);
            }
        }
    }

    /// Returns the terminal and reports the exit code of the program.
    fn finish(self) {
        drop(self.kill_timer);
        if let Terminal::BorrowedFrom(owner) = self.terminal {
            terminal::restore(owner);
        }
        let code = self.code.unwrap_or(exit_code::HOLD_FAILED);
        if let Some(mut connection) = self.connection {
            connection.send(match self.start_failure {
                Some(errno) => WatchdogEvent::StartFailed(errno),
                None => WatchdogEvent::Exited {
                    code,
                    lease_ended: self.plan.lease_ended(),
                },
            });
        }
    }
}

impl Connection {
    /// Waits for the first message, which must contain the validity of the lease.
    fn receive_validity(&mut self) -> io::Result<u64> {
        self.stream.set_read_timeout(Some(FIRST_COMMAND_TIMEOUT))?;
        let timeout_ms = u64::try_from(FIRST_COMMAND_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
        let deadline = boot_ms() + timeout_ms;
        loop {
            let (commands, is_closed) = self.receive();
            match commands.split_first() {
                Some((WatchdogCommand::ValidUntil(time), rest)) => {
                    self.early = rest.to_vec();
                    return Ok(*time);
                }
                Some(_) => return Err(io::ErrorKind::InvalidData.into()),
                None if is_closed => return Err(io::ErrorKind::UnexpectedEof.into()),
                None if boot_ms() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
                None => {}
            }
        }
    }

    /// Reads the available messages. Also returns true if the connection is closed or broken.
    fn receive(&mut self) -> (Vec<WatchdogCommand>, bool) {
        let mut buffer = [0; 4096];
        let mut is_closed = match self.stream.read(&mut buffer) {
            Ok(0) => true,
            Ok(read) => {
                self.partial_line.extend_from_slice(&buffer[..read]);
                false
            }
            Err(error) => !matches!(
                error.kind(),
                io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
            ),
        };
        let mut commands = std::mem::take(&mut self.early);
        while let Some(length) = self.partial_line.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.partial_line.drain(..=length).take(length).collect();
            match std::str::from_utf8(&line).map(str::parse) {
                Ok(Ok(command)) => commands.push(command),
                _ => is_closed = true,
            }
        }
        (commands, is_closed || self.partial_line.len() > MAX_LINE)
    }

    /// Sends a message. Ignores errors, since `hold` may have ended.
    fn send(&mut self, event: WatchdogEvent) {
        let _ = self.stream.write_all(format!("{event}\n").as_bytes());
    }
}
