//! The watchdog: parent process of the program. Stops the program before another candidate can acquire the lease, even if
//! `hold` was killed or is frozen. If the watchdog is killed or frozen itself, `backstop` stops the program.
//!
//! A single thread without tokio waits in `poll` for the socket to `hold`, for the program's pidfd and for a timer. The
//! timer's clock continues while the machine is suspended, so the watchdog acts immediately after a resume. The watchdog
//! leads its own process group, so signals to `hold` or the program do not reach it.
//!
//! Invariant: the program is reaped only after its process group is empty, so the number of the group cannot be reused while
//! the watchdog signals it.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitCode};
use std::time::Duration;

use regent_client::clock::boot_ms;
use regent_linux::watchdog::{Action, Event, KillSchedule, KillTimer, Plan};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, getpgid, pidfd_open, waitid};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use super::backstop::GroupKiller;
use super::group::ProcessGroup;
use super::launcher::{LaunchArgs, Stage};
use super::messages::{MAX_LINE, WatchdogCommand, WatchdogEvent};
use super::{exit_code, signals};
use crate::secrets;

/// Timeout for the first message of `hold`, which sends it immediately after the connection.
const FIRST_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the process group is checked while it stops.
const STOPPING_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the program is checked if the kernel has no pidfd (before Linux 5.3), or if it could be stopped from
/// a terminal.
const RUNNING_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `regent internal watchdog`.
#[derive(Debug, clap::Args)]
pub(crate) struct WatchdogArgs {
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

/// Runs the watchdog.
pub(crate) fn main(args: &WatchdogArgs) -> ExitCode {
    match Watchdog::start(args).and_then(Watchdog::run) {
        Ok(()) => ExitCode::SUCCESS,
        // `hold` notices the closed socket and reports the failure. Stderr belongs to the program.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Connection to `hold`.
struct Connection {
    stream: UnixStream,
    /// Received bytes of an incomplete line.
    partial_line: Vec<u8>,
}

/// State of the terminal that the program may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Terminal {
    /// `hold` has not sent [`WatchdogCommand::TerminalOwner`] yet. The program is not reaped before.
    Unknown,
    /// The program has no terminal.
    None,
    /// The terminal must be returned to this process group.
    BorrowedFrom(ProcessGroup),
}

struct Watchdog {
    connection: Option<Connection>,
    /// `None` once the program was killed or has ended.
    kill_timer: Option<KillTimer>,
    group_killer: Option<GroupKiller>,
    /// The `errno` with which the program could not be started.
    start_failure: Option<i32>,
    plan: Plan,
    program: Child,
    group: ProcessGroup,
    pidfd: Option<OwnedFd>,
    timer: OwnedFd,
    terminal: Terminal,
    program_ended: bool,
}

impl Watchdog {
    fn start(args: &WatchdogArgs) -> io::Result<Self> {
        signals::survive_forwarded()?;
        let mut connection = Connection {
            stream: UnixStream::connect_addr(&SocketAddr::from_abstract_name(&args.socket)?)?,
            partial_line: Vec::new(),
        };
        let valid_until = connection.receive_validity()?;
        connection.stream.set_nonblocking(true)?;
        let mut plan = Plan::new(KillSchedule::new(args.validity_ms), valid_until);
        if plan.next_action(boot_ms()).is_some() {
            connection.send(WatchdogEvent::TooLate);
            return Err(io::ErrorKind::TimedOut.into());
        }
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )?;
        let mut kill_timer = KillTimer::new()?;
        kill_timer.set(plan.last_resort())?;
        let mut group_killer = GroupKiller::start()?;
        if group_killer.is_none() && !args.pid_namespace {
            crate::output::note(
                "/bin/sh is missing, so children of the program survive a killed watchdog; use --pid-namespace",
            );
        }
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
        let program = launch.command().process_group(0).spawn()?;
        let pid = Pid::from_child(&program);
        let group = ProcessGroup::new(pid.as_raw_nonzero().get()).expect("a child never has PID 1");
        if let Some(killer) = &mut group_killer {
            killer.arm(group)?;
        }
        connection.send(WatchdogEvent::Started(pid.as_raw_nonzero().get()));
        let start_failure = permit_start(&listener, &program, group).inspect_err(|_| {
            let _ = group.signal(Signal::KILL);
        })?;
        Ok(Self {
            connection: Some(connection),
            kill_timer: Some(kill_timer),
            group_killer,
            start_failure,
            plan,
            program,
            group,
            // The child was not reaped yet, so this PID cannot belong to another process.
            pidfd: pidfd_open(pid, PidfdFlags::empty()).ok(),
            timer,
            terminal: Terminal::Unknown,
            program_ended: false,
        })
    }

    fn run(mut self) -> io::Result<()> {
        let watched = self.watch();
        if watched.is_err() {
            // The program must not run unwatched.
            let _ = self.group.signal(Signal::KILL);
        }
        watched?;
        self.finish()
    }

    /// Carries out the plan until the program's process group is empty.
    fn watch(&mut self) -> io::Result<()> {
        loop {
            while let Some(action) = self.plan.next_action(boot_ms()) {
                let _ = match action {
                    Action::Terminate => self.group.terminate(),
                    Action::Kill => self.group.signal(Signal::KILL).map(|()| self.kill_timer = None),
                };
            }
            if let Some(timer) = &mut self.kill_timer {
                timer.set(self.plan.last_resort())?;
            }
            if !self.program_ended && self.has_program_ended()? {
                self.program_ended = true;
                if self.group.is_alive()? {
                    self.plan.handle(boot_ms(), Event::ProgramEnded);
                    continue;
                }
            }
            if self.program_ended && self.terminal != Terminal::Unknown && !self.group.is_alive()? {
                return Ok(());
            }
            self.wait()?;
            self.handle_commands();
        }
    }

    /// Waits for a message, the end of the program or the next deadline.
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
        let mut fds = vec![PollFd::new(&self.timer, PollFlags::IN)];
        if let Some(connection) = &self.connection {
            fds.push(PollFd::new(&connection.stream, PollFlags::IN));
        }
        if !self.program_ended
            && let Some(pidfd) = &self.pidfd
        {
            fds.push(PollFd::from_borrowed_fd(pidfd.as_fd(), PollFlags::IN));
        }
        let has_terminal = matches!(self.terminal, Terminal::BorrowedFrom(_));
        let poll_interval = if self.program_ended {
            Some(STOPPING_POLL_INTERVAL)
        } else if self.pidfd.is_none() || has_terminal {
            Some(RUNNING_POLL_INTERVAL)
        } else {
            None
        };
        let timeout = poll_interval.map(|interval| Timespec {
            tv_sec: 0,
            tv_nsec: interval.subsec_nanos().into(),
        });
        match poll(&mut fds, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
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
                    if let Some(signal) = Signal::from_named_raw(number) {
                        let _ = self.group.signal(signal);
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
            if !self.program_ended {
                self.plan.handle(boot_ms(), Event::HoldEnded);
            }
        }
    }

    /// Returns whether the program has ended, without reaping it. Continues a program that was stopped from the terminal:
    /// the user's shell does not know it and could not continue it.
    fn has_program_ended(&self) -> io::Result<bool> {
        if has_exited(&self.program)? {
            return Ok(true);
        }
        let pid = WaitId::Pid(Pid::from_child(&self.program));
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        if matches!(self.terminal, Terminal::BorrowedFrom(_)) && waitid(pid, stopped)?.is_some() {
            self.group.signal(Signal::CONT)?;
        }
        Ok(false)
    }

    /// Returns the terminal, reaps the program and reports its exit code.
    fn finish(mut self) -> io::Result<()> {
        // The number of the group can be reused once the program is reaped.
        self.kill_timer = None;
        self.group_killer = None;
        if let Terminal::BorrowedFrom(owner) = self.terminal {
            return_terminal(self.group, owner);
        }
        let code = exit_code::for_status(self.program.wait()?);
        if let Some(mut connection) = self.connection {
            connection.send(match self.start_failure {
                Some(errno) => WatchdogEvent::StartFailed(errno),
                None => WatchdogEvent::Exited {
                    code,
                    lease_ended: self.plan.lease_ended(),
                },
            });
        }
        Ok(())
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
            match commands.first() {
                Some(WatchdogCommand::ValidUntil(time)) => return Ok(*time),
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
        let mut commands = Vec::new();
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

/// Lets the launcher start the program. Returns the `errno` if that failed, or `None` if the program runs.
fn permit_start(listener: &UnixListener, launcher: &Child, group: ProcessGroup) -> io::Result<Option<i32>> {
    let mut stream = loop {
        let timeout = Timespec::try_from(STOPPING_POLL_INTERVAL).expect("a short interval");
        if poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&timeout)).is_ok_and(|ready| ready > 0) {
            // Any process on this machine can connect to an abstract socket.
            let (stream, _) = listener.accept()?;
            if getpgid(Some(socket_peercred(&stream)?.pid)) == Ok(group.pid()) {
                break stream;
            }
        }
        if has_exited(launcher)? {
            // It has printed the reason.
            return Ok(Some(0));
        }
    };
    stream.write_all(&[0])?;
    let mut errno = [0; 4];
    Ok(stream
        .read_exact(&mut errno)
        .ok()
        .map(|()| i32::from_ne_bytes(errno)))
}

/// Returns whether a child has ended, without reaping it.
fn has_exited(child: &Child) -> io::Result<bool> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    Ok(waitid(WaitId::Pid(Pid::from_child(child)), options)?.is_some())
}

/// Makes `to` the foreground group of the terminal again. Only a process in the foreground group may do this, so a helper is
/// started in the program's group. That group still exists, since the program was not reaped.
fn return_terminal(from: ProcessGroup, to: ProcessGroup) {
    let _ = Command::new(super::own_executable())
        .args(["internal", "terminal", "--group"])
        .arg(to.pid().as_raw_nonzero().to_string())
        .process_group(from.pid().as_raw_nonzero().get())
        .status();
}
