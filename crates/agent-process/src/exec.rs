//! Starts programs in sessions for users, with the user, environment and limits of the session.
//!
//! [`exec_main`] is a small program between the agent and the user's program. It enters the session and then becomes the
//! user's program, because these steps are only possible in a new process.

use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::Path;
use std::pin::Pin;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::task::{Context, Poll};

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _};
use regent_types::SessionName;
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal};
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::unix::pipe;

use super::engine::{Engine, io_error};
use super::layout::{ENV_FOLDER, LaunchRecord, SessionFolder};
use super::scan::Scan;
use regent_runtime::exec::{
    CANNOT_EXECUTE, NOT_FOUND, ProgramControl, ProgramExit, SIGNAL_BASE, StartedProgram, output_of,
};
use regent_runtime::lifeline::ProcessId;
use regent_runtime::{Generation, ObservedState, RuntimeError};

/// Marks programs that must end with the agent that started them. Contains the process of that agent.
pub(super) const ENV_STARTED_BY: &str = "REGENT_STARTED_BY";

/// Program of `regent internal exec`. Becomes the program of a user.
#[expect(clippy::print_stderr, reason = "the user sees the output of this program")]
pub fn exec_main(folder: &Path, program: &str, arguments: &[String]) -> ExitCode {
    let launch = match enter(folder) {
        Ok(launch) => launch,
        Err(error) => {
            eprintln!("regent: cannot enter the session: {error}");
            return ExitCode::from(CANNOT_EXECUTE);
        }
    };
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env_clear()
        .envs(&launch.env)
        .current_dir(&launch.home);
    for name in [ENV_STARTED_BY, "TERM"] {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    if let Some(id) = launch.user_id {
        command.uid(id).gid(id);
    }
    let error = command.exec();
    let path = launch.env.get("PATH").map_or("", String::as_str);
    if error.kind() == io::ErrorKind::NotFound || is_missing(program, path) {
        eprintln!("regent: {program}: not found");
        return ExitCode::from(NOT_FOUND);
    }
    eprintln!("regent: cannot execute {program}: {error}");
    ExitCode::from(CANNOT_EXECUTE)
}

/// Returns whether a program without a path is in no folder of `PATH`. If the user cannot read one of these folders, the kernel
/// reports a missing permission instead.
fn is_missing(program: &str, path: &str) -> bool {
    !program.contains('/') && !std::env::split_paths(path).any(|folder| folder.join(program).exists())
}

/// Moves this process into a kernel session and a terminal of its own, and into the limits of the user's session.
fn enter(folder: &Path) -> io::Result<LaunchRecord> {
    let folder = SessionFolder {
        path: folder.to_owned(),
    };
    let launch = folder.launch()?;
    let launch = launch
        .filter(|launch| launch.home.is_dir())
        .ok_or_else(|| io::Error::other("the session has ended"))?;
    rustix::process::setsid()?;
    if io::stdin().is_terminal() {
        rustix::process::ioctl_tiocsctty(io::stdin())?;
    }
    if let Some(cgroup) = launch.cgroup.as_ref().filter(|cgroup| cgroup.is_dir()) {
        std::fs::write(cgroup.join("cgroup.procs"), "0")?;
    }
    Ok(launch)
}

/// Everything that is necessary to start a program in a session.
pub(super) struct ExecPlan {
    command: Command,
    user_id: Option<u32>,
}

impl Engine {
    /// Prepares the start of a program in a running session.
    pub(super) fn plan_exec(
        &self,
        session: &SessionName,
        generation: Generation,
        request: &ExecRequest,
    ) -> Result<ExecPlan, RuntimeError> {
        let folder = self.layout.session(session);
        let scan = Scan::take().map_err(io_error("cannot read /proc"))?;
        let inspection = self.inspect_existing(session, generation, &folder, &scan)?;
        let state = match inspection.observed.state {
            ObservedState::Running => None,
            ObservedState::Hibernated => Some("is hibernated".to_owned()),
            ObservedState::Exited(exit) => Some(exit.to_string()),
        };
        if let Some(state) = state {
            return Err(RuntimeError::WrongState {
                session: session.clone(),
                action: "start a program in",
                state,
            });
        }
        let (program, arguments) = self
            .options
            .exec
            .split_first()
            .expect("set by `ProcessOptions::new`");
        let mut command = Command::new(program);
        command
            .args(arguments)
            .arg(&folder.path)
            .arg("--")
            .args(&request.command)
            .env_clear()
            .env(ENV_FOLDER, &folder.path)
            .current_dir("/");
        if request.tty {
            command.env("TERM", "xterm-256color");
        }
        if !request.detach {
            let agent = ProcessId::current().map_err(io_error("cannot read /proc"))?;
            command.env(ENV_STARTED_BY, agent.to_string());
        }
        Ok(ExecPlan {
            command,
            user_id: inspection.launch.and_then(|launch| launch.user_id),
        })
    }
}

impl ExecPlan {
    /// Starts the program.
    pub(super) fn start(self, request: &ExecRequest) -> io::Result<StartedProgram> {
        if request.tty {
            return self.start_in_terminal();
        }
        let mut command = tokio::process::Command::from(self.command);
        let stdin = if request.stdin {
            Stdio::piped()
        } else {
            Stdio::null()
        };
        let mut child = command
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let output = stream::select(
            output_of(child.stdout.take(), Channel::Stdout),
            output_of(child.stderr.take(), Channel::Stderr),
        );
        Ok(StartedProgram {
            stdin: child.stdin.take().map(|stdin| Box::new(stdin) as _),
            output: output.boxed(),
            ..started(child, None)
        })
    }

    fn start_in_terminal(mut self) -> io::Result<StartedProgram> {
        let controller = rustix::pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
        rustix::pty::grantpt(&controller)?;
        rustix::pty::unlockpt(&controller)?;
        let path = rustix::pty::ptsname(&controller, Vec::new())?;
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = rustix::fs::open(path, flags, Mode::empty())?;
        // Programs open their terminal by its name.
        fchown(&terminal, self.user_id, None)?;
        self.command
            .stdin(terminal.try_clone()?)
            .stdout(terminal.try_clone()?)
            .stderr(terminal);
        // Also closes the terminal of this process. Otherwise its output would not end.
        let child = tokio::process::Command::from(self.command).spawn()?;
        rustix::fs::fcntl_setfl(&controller, OFlags::RDWR | OFlags::NONBLOCK)?;
        let output = TerminalOutput(pipe::Receiver::from_owned_fd_unchecked(controller.try_clone()?)?);
        let stdin = pipe::Sender::from_owned_fd_unchecked(controller.try_clone()?)?;
        Ok(StartedProgram {
            stdin: Some(Box::new(stdin)),
            output: output_of(Some(output), Channel::Stdout),
            ..started(child, Some(controller))
        })
    }
}

/// Returns a started program without its input and output.
fn started(mut child: tokio::process::Child, terminal: Option<OwnedFd>) -> StartedProgram {
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let exit = async move {
        let status = child.wait().await;
        status.map(code_of).map_err(|error| error.to_string())
    };
    let exit = exit.boxed().shared();
    StartedProgram {
        stdin: None,
        output: stream::empty().boxed(),
        exit: exit.clone(),
        control: Box::new(Control { pid, exit, terminal }),
    }
}

fn code_of(status: ExitStatus) -> i32 {
    let signal = status.signal().map(|signal| SIGNAL_BASE + signal);
    status.code().or(signal).unwrap_or(SIGNAL_BASE)
}

/// Output of a terminal. The kernel reports its end as an error.
struct TerminalOutput(pipe::Receiver);

impl AsyncRead for TerminalOutput {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let is_end = |error: &io::Error| error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error());
        match Pin::new(&mut self.0).poll_read(cx, buf) {
            Poll::Ready(Err(error)) if is_end(&error) => Poll::Ready(Ok(())),
            read => read,
        }
    }
}

struct Control {
    pid: Option<Pid>,
    exit: ProgramExit,
    terminal: Option<OwnedFd>,
}

impl ProgramControl for Control {
    fn resize(&self, size: TerminalSize) -> BoxFuture<'_, ()> {
        if let Some(terminal) = &self.terminal {
            let size = Winsize {
                ws_row: size.height,
                ws_col: size.width,
                ws_xpixel: 0,
                ws_ypixel: 0,
            };
            // Fails only after the end of the program.
            let _ = rustix::termios::tcsetwinsize(terminal, size);
        }
        std::future::ready(()).boxed()
    }

    fn signal(&self, signal: &'static str) -> BoxFuture<'_, ()> {
        // Until its exit code was read, no other process can have its id.
        if let (Some(pid), Some(signal), None) = (self.pid, signal_of(signal), self.exit.peek()) {
            // The program has no process group yet if it is just being started.
            let _ = rustix::process::kill_process_group(pid, signal)
                .or_else(|_| rustix::process::kill_process(pid, signal));
        }
        std::future::ready(()).boxed()
    }
}

fn signal_of(name: &str) -> Option<Signal> {
    Some(match name {
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "QUIT" => Signal::QUIT,
        "KILL" => Signal::KILL,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "TERM" => Signal::TERM,
        "CONT" => Signal::CONT,
        "STOP" => Signal::STOP,
        "WINCH" => Signal::WINCH,
        _ => return None,
    })
}
