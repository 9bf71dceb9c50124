//! Copies between the pipes of a program and sockets of the agent, in threads of the program's parent.
//!
//! A program that waits in `splice` or `sendfile` keeps its pipe locked. Each read, write or close then blocks, even with
//! `O_NONBLOCK`, so the agent must not have that pipe. Sockets alone would not do, because `/dev/stdout` cannot open them.
//!
//! Invariant: the exit of a program is reported after its output has reached the sockets. The agent waits only briefly for
//! later output, and the session's CPU limit can delay these threads.

use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock, Weak};
use std::thread;

use regent_linux::lifeline::poll_for;
use rustix::event::{PollFd, PollFlags};

use crate::channel::{self, Reply};

const BUFFER_BYTES: usize = 64 << 10;
/// Maximum capacity of a pipe, unless root raises it.
pub(crate) const MAX_PIPE_BYTES: usize = 1 << 20;

/// Streams of one program.
pub(crate) struct Relay {
    report: Arc<ExitReport>,
    /// Becomes readable when `_running` is closed.
    exited: PipeReader,
    _running: PipeWriter,
}

/// Sends the exit status to the agent when it is dropped.
pub(crate) struct ExitReport {
    client: OwnedFd,
    status: OnceLock<i32>,
}

impl Relay {
    pub(crate) fn new(client: &OwnedFd) -> io::Result<Self> {
        let (exited, running) = io::pipe()?;
        let report = ExitReport {
            client: client.try_clone()?,
            status: OnceLock::new(),
        };
        Ok(Self {
            report: Arc::new(report),
            exited,
            _running: running,
        })
    }

    /// Returns the ends of the program and of the agent for the input.
    pub(crate) fn input() -> io::Result<(PipeReader, OwnedFd)> {
        let (reader, mut pipe) = io::pipe()?;
        let (mut socket, agent) = UnixStream::pair()?;
        thread::Builder::new().spawn(move || {
            let mut buffer = vec![0; BUFFER_BYTES];
            while copy_piece(&mut socket, &mut pipe, &mut buffer).is_ok() {}
        })?;
        Ok((reader, agent.into()))
    }

    /// Returns the ends of the program and of the agent for an output.
    pub(crate) fn output(&self) -> io::Result<(PipeWriter, OwnedFd)> {
        let (pipe, writer) = io::pipe()?;
        let (socket, agent) = UnixStream::pair()?;
        let exited = self.exited.try_clone()?;
        let report = self.report.clone();
        thread::Builder::new().spawn(move || copy_output(pipe, socket, &exited, report))?;
        Ok((writer, agent.into()))
    }

    /// Reports the exit after the output. The result has no owner once that is done.
    pub(crate) fn finish(self, status: i32) -> Weak<ExitReport> {
        self.report.status.get_or_init(|| status);
        Arc::downgrade(&self.report)
    }
}

impl Drop for ExitReport {
    fn drop(&mut self) {
        if let Some(status) = self.status.get() {
            // Fails if the agent has ended.
            let _ = channel::send(&self.client, &Reply::Exited(*status), &[]);
        }
    }
}

/// Copies until either side closes. Children of the program can write after its exit, but do not delay the report.
fn copy_output(
    mut pipe: PipeReader,
    mut socket: UnixStream,
    exited: &PipeReader,
    report: Arc<ExitReport>,
) -> io::Result<()> {
    let mut report = Some(report);
    let mut late_bytes = 0;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        // The exit comes first, because the kernel checks in this order.
        let mut fds = [exited.as_fd(), pipe.as_fd(), socket.as_fd()]
            .map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        poll_for(&mut fds[usize::from(report.is_none())..], None)?;
        let [has_exited, has_output, is_closed] = fds.map(|fd| !fd.revents().is_empty());
        if is_closed {
            return Ok(());
        }
        if has_output {
            let bytes = copy_piece(&mut pipe, &mut socket, &mut buffer)?;
            late_bytes += if has_exited { bytes } else { 0 };
        }
        if has_exited && (!has_output || late_bytes >= MAX_PIPE_BYTES) {
            report = None;
        }
    }
}

/// Fails at the end of the input. `io::copy` would use `splice`, and so lock the pipe itself.
fn copy_piece(from: &mut impl Read, to: &mut impl Write, buffer: &mut [u8]) -> io::Result<usize> {
    match from.read(buffer)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        bytes => to.write_all(&buffer[..bytes]).map(|()| bytes),
    }
}
