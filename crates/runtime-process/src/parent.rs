//! Parent of all processes of a session: starts programs for the agent, reports their exits, and reaps orphans.
//!
//! In a sandbox, its first process has this role. Otherwise the shim has it. Programs inherit the namespaces, the user and
//! the limits of their parent. Invariant: no call blocks on a client or a program.

use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::Weak;
use std::time::{Duration, Instant};

use regent_linux::lifeline::poll_for;
use regent_runtime::exec::MAIN_PID;
use regent_types::exec::TerminalSize;
use regent_types::stream::ExecRequest;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group};
use rustix::pty::OpenptFlags;
use rustix::termios::Winsize;

use crate::channel::{self, Failure, Reply, Request, failed};
use crate::enter::Program;
use crate::enter::{self, Mode};
use crate::relay::{ExitReport, Relay};

/// Time between SIGHUP and SIGKILL for a program after its agent has ended.
const HANGUP_GRACE: Duration = Duration::from_secs(2);
/// Timeout for the main program to be executed.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for the last output of programs to reach the agent at the end of the session.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_millis(1);

/// Children of this process, and the connections of the agent.
pub(crate) struct Parent<'a> {
    program: &'a Program,
    /// Becomes readable after SIGCHLD.
    exits: UnixStream,
    listener: Option<OwnedFd>,
    clients: Vec<Client>,
    /// Programs without a client, and the times at which they are killed.
    hung_up: Vec<(Pid, Instant)>,
    /// Exits that may still wait for the output of their program.
    reports: Vec<Weak<ExitReport>>,
    main: Option<Pid>,
    /// Exit status of the main program, after it has ended.
    pub(crate) status: Option<ExitStatus>,
    /// False after all descendants have ended.
    pub(crate) has_children: bool,
}

/// Connection of the agent, and the program that it started.
struct Client {
    socket: OwnedFd,
    program: Option<(Pid, Relay)>,
}

impl<'a> Parent<'a> {
    /// Creates a parent that serves requests on `listener`.
    pub(crate) fn new(program: &'a Program, listener: Option<OwnedFd>) -> io::Result<Self> {
        let (exits, writer) = UnixStream::pair()?;
        exits.set_nonblocking(true)?;
        signal_hook::low_level::pipe::register(Signal::CHILD.as_raw(), writer)?;
        Ok(Self {
            program,
            exits,
            listener,
            clients: Vec::new(),
            hung_up: Vec::new(),
            reports: Vec::new(),
            main: None,
            status: None,
            has_children: true,
        })
    }

    /// Starts the main program, which writes both outputs to `output`.
    pub(crate) fn start_main(&mut self, output: BorrowedFd<'_>) -> Result<Pid, Failure> {
        let spawned = (|| -> io::Result<_> {
            let (result, other) = channel::pair(START_TIMEOUT)?;
            let request = ExecRequest {
                command: self.program.command.clone(),
                ..ExecRequest::default()
            };
            let mut command = enter::command(self.program, Mode::Main, &request);
            command.stdin(other).stdout(output.try_clone_to_owned()?);
            Ok((result, command.stderr(output.try_clone_to_owned()?).spawn()?))
        })();
        let (result, child) = spawned.map_err(|error| Failure {
            permanent: matches!(
                error.kind(),
                io::ErrorKind::InvalidInput | io::ErrorKind::ArgumentListTooLong
            ),
            ..failed("cannot start the program")(error)
        })?;
        match channel::receive::<Reply>(result) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            reply => drop(reply.map_err(failed("cannot start the program"))?.done()?),
        }
        Ok(*self.main.insert(Pid::from_child(&child)))
    }

    /// Treats a child that the caller has started as the main program.
    pub(crate) fn adopt_main(&mut self, child: Pid) {
        self.main = Some(child);
    }

    /// Waits for an event or the timeout, and handles requests and exits. Returns which of `others` are readable.
    pub(crate) fn wait<const N: usize>(
        &mut self,
        others: [Option<BorrowedFd<'_>>; N],
        timeout: Option<Duration>,
    ) -> io::Result<[bool; N]> {
        let kills = self
            .hung_up
            .iter()
            .map(|(_, at)| at.saturating_duration_since(Instant::now()));
        let timeout = kills.chain(timeout).min();
        let own = [
            Some(self.exits.as_fd()),
            self.listener.as_ref().map(OwnedFd::as_fd),
        ];
        let clients = self.clients.iter().map(|client| Some(client.socket.as_fd()));
        let watched: Vec<_> = others.into_iter().chain(own).chain(clients).collect();
        let present = watched.iter().flatten();
        let mut fds: Vec<_> = present.map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        poll_for(&mut fds, timeout)?;
        let mut events = fds.iter().map(|fd| !fd.revents().is_empty());
        let is_ready = |fd: &Option<BorrowedFd<'_>>| fd.is_some() && events.next() == Some(true);
        let ready: Vec<bool> = watched.iter().map(is_ready).collect();

        for (mut client, is_ready) in std::mem::take(&mut self.clients).into_iter().zip(&ready[N + 2..]) {
            if !is_ready || self.serve(&mut client).is_ok() {
                self.clients.push(client);
            } else if let Some((pid, _)) = client.program {
                signal(pid, Signal::HUP);
                signal(pid, Signal::CONT);
                self.hung_up.push((pid, Instant::now() + HANGUP_GRACE));
            }
        }
        if let Some(listener) = &self.listener
            && ready[N + 1]
            && let Ok(socket) =
                rustix::net::accept_with(listener, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)
        {
            self.clients.push(Client {
                socket,
                program: None,
            });
        }
        for (pid, _) in self.hung_up.extract_if(.., |(_, at)| *at <= Instant::now()) {
            signal(pid, Signal::KILL);
        }
        // Empties the socket first, so that a later exit makes it readable again.
        while self.exits.read(&mut [0; 64]).is_ok_and(|n| n > 0) {}
        self.reap();
        Ok(std::array::from_fn(|n| ready[n]))
    }

    fn reap(&mut self) {
        loop {
            let waited = rustix::process::wait(WaitOptions::NOHANG);
            self.has_children = !matches!(waited, Err(Errno::CHILD));
            let Ok(Some((pid, status))) = waited else { return };
            if self.main.take_if(|main| *main == pid).is_some() {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
                // The session is ending, so it accepts no further requests.
                self.listener = None;
                self.clients.retain(|client| client.program.is_some());
            }
            self.hung_up.retain(|(other, _)| *other != pid);
            self.reports.retain(|report| report.strong_count() > 0);
            for client in &mut self.clients {
                if let Some((_, relay)) = client.program.take_if(|(program, _)| *program == pid) {
                    self.reports.push(relay.finish(status.as_raw()));
                }
            }
        }
    }

    /// Answers one request. An error ends the connection.
    fn serve(&self, client: &mut Client) -> io::Result<()> {
        let result = match channel::receive(&client.socket)?.value {
            Request::Signal(number) => {
                if let (Some((pid, _)), Some(number)) = (&client.program, Signal::from_named_raw(number)) {
                    signal(*pid, number);
                }
                return Ok(());
            }
            Request::Socket { ipv6 } => {
                let family = if ipv6 {
                    AddressFamily::INET6
                } else {
                    AddressFamily::INET
                };
                let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
                let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None);
                socket.map(|socket| vec![socket]).map_err(io::Error::from)
            }
            Request::Exec(request) => self.exec(&request, client),
        };
        match result.map_err(failed("the session cannot serve the request")) {
            Ok(results) => {
                let results: Vec<_> = results.iter().map(OwnedFd::as_fd).collect();
                channel::send(&client.socket, &Reply::Done, &results)
            }
            Err(failure) => channel::send(&client.socket, &Reply::Failed(failure), &[]),
        }
    }

    /// Starts a program. Returns the agent's ends of its streams: a terminal, or output, errors and optionally input.
    fn exec(&self, request: &ExecRequest, client: &mut Client) -> io::Result<Vec<OwnedFd>> {
        let relay = Relay::new(&client.socket)?;
        let mode = if request.tty { Mode::Terminal } else { Mode::Pipes };
        let mut request = request.clone();
        let main = self
            .main
            .map(|pid| (MAIN_PID.to_owned(), pid.as_raw_pid().to_string()));
        request.env.extend(main);
        let mut command = enter::command(self.program, mode, &request);
        let streams = if request.tty {
            let controller =
                rustix::pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC)?;
            rustix::pty::unlockpt(&controller)?;
            set_size(&controller, request.size)?;
            let path = rustix::pty::ptsname(&controller, Vec::new())?;
            let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
            let terminal = rustix::fs::open(path, flags, rustix::fs::Mode::empty())?;
            command
                .stdin(terminal.try_clone()?)
                .stdout(terminal.try_clone()?)
                .stderr(terminal);
            vec![controller]
        } else {
            let output = relay.output()?;
            let errors = relay.output()?;
            let (reader, writer) = request.stdin.then(Relay::input).transpose()?.unzip();
            command.stdin(reader.map_or_else(Stdio::null, Stdio::from));
            command.stdout(output.0).stderr(errors.0);
            [output.1, errors.1].into_iter().chain(writer).collect()
        };
        client.program = Some((Pid::from_child(&command.spawn()?), relay));
        Ok(streams)
    }
}

impl Drop for Parent<'_> {
    fn drop(&mut self) {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while self.reports.iter().any(|report| report.strong_count() > 0) && Instant::now() < deadline {
            std::thread::sleep(REPORT_INTERVAL);
        }
    }
}

/// Changes the size of a terminal.
pub(crate) fn set_size(terminal: &OwnedFd, size: TerminalSize) -> rustix::io::Result<()> {
    let size = Winsize {
        ws_row: size.height,
        ws_col: size.width,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    rustix::termios::tcsetwinsize(terminal, size)
}

/// Sends a signal to a child that has not been reaped, and to its process group.
fn signal(child: Pid, signal: Signal) {
    // A program has no process group yet if it is just being started.
    let _ = kill_process_group(child, signal).or_else(|_| kill_process(child, signal));
}
