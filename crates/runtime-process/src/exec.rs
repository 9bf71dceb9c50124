//! Requests of the agent to a running session: starts programs, and connects to ports in a sandbox.
//!
//! The parent of the session's processes serves them (`parent`). Invariant: a session that does not answer costs the agent
//! no thread, and each request has a timeout.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::pin::Pin;
use std::process::ExitStatus;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::FutureExt as _;
use futures::stream::{self, StreamExt as _};
use regent_runtime::exec::{ProgramControl, SIGNAL_BASE, StartedProgram, output_of};
use regent_types::exec::{Channel, TerminalSize};
use regent_types::stream::ExecRequest;
use tokio::io::{AsyncRead, Interest, ReadBuf};
use tokio::net::unix::pipe;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::time::timeout;

use crate::channel::{self, Message, Reply, Request};
use crate::parent::set_size;
use crate::sandbox;

/// Timeout for a session to answer a request or to accept a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Addresses of a sandbox on which a program may listen.
const SANDBOX_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
    IpAddr::V4(sandbox::ADDRESS),
];

/// Starts a program in the session in this folder.
pub(crate) async fn start(folder: &Path, request: &ExecRequest) -> io::Result<StartedProgram> {
    let connection = Arc::new(Connection::open(folder)?);
    let streams = connection.request(&Request::Exec(request.clone())).await?;
    for stream in &streams {
        rustix::io::ioctl_fionbio(stream, true)?;
    }
    let mut streams = streams.into_iter();
    let mut next = || streams.next().ok_or(io::ErrorKind::InvalidData);
    let (stdin, output, terminal) = if request.tty {
        let terminal = next()?;
        let output = TerminalOutput(pipe::Receiver::from_owned_fd_unchecked(terminal.try_clone()?)?);
        (
            Some(terminal.try_clone()?),
            output_of(Some(output), Channel::Stdout),
            Some(terminal),
        )
    } else {
        let stdout = output_of(
            Some(pipe::Receiver::from_owned_fd_unchecked(next()?)?),
            Channel::Stdout,
        );
        let stderr = output_of(
            Some(pipe::Receiver::from_owned_fd_unchecked(next()?)?),
            Channel::Stderr,
        );
        (next().ok(), stream::select(stdout, stderr).boxed(), None)
    };
    let stdin = stdin.map(pipe::Sender::from_owned_fd_unchecked).transpose()?;
    Ok(StartedProgram {
        stdin: stdin.map(|stdin| Box::new(stdin) as _),
        output,
        exit: Arc::clone(&connection).exit_code().boxed().shared(),
        control: Box::new(Control { connection, terminal }),
    })
}

/// Connects to a port in the network of the sandbox in this folder. Returns `None` if no program listens on it.
pub(crate) async fn connect(folder: &Path, port: u16) -> io::Result<Option<TcpStream>> {
    let connection = Connection::open(folder)?;
    for address in SANDBOX_ADDRESSES {
        let ipv6 = address.is_ipv6();
        let socket = match connection.request(&Request::Socket { ipv6 }).await {
            // The kernel has no IPv6.
            Err(_) if ipv6 => continue,
            sockets => sockets?.pop().ok_or(io::ErrorKind::InvalidData)?,
        };
        let connected = TcpSocket::from_std_stream(socket.into()).connect(SocketAddr::new(address, port));
        if let Ok(stream) = timeout(REQUEST_TIMEOUT, connected).await? {
            return Ok(Some(stream));
        }
    }
    Ok(None)
}

/// Connection to the parent of a session's processes.
struct Connection(UnixStream);

impl Connection {
    fn open(folder: &Path) -> io::Result<Self> {
        UnixStream::from_std(channel::connect(folder)?.into()).map(Self)
    }

    async fn request(&self, request: &Request) -> io::Result<Vec<OwnedFd>> {
        channel::send(&self.0, request, &[])?;
        let reply = timeout(REQUEST_TIMEOUT, self.receive()).await??.done();
        Ok(reply
            .map_err(|failure| io::Error::other(failure.reason))?
            .descriptors)
    }

    async fn receive(&self) -> io::Result<Message<Reply>> {
        self.0
            .async_io(Interest::READABLE, || channel::receive(&self.0))
            .await
    }

    async fn exit_code(self: Arc<Self>) -> Result<i32, String> {
        match self.receive().await.map(|message| message.value) {
            Ok(Reply::Exited(status)) => {
                let status = ExitStatus::from_raw(status);
                Ok(status
                    .code()
                    .unwrap_or(SIGNAL_BASE + status.signal().unwrap_or_default()))
            }
            Ok(Reply::Done | Reply::Failed(_)) | Err(_) => {
                Err("the session ended before the program".to_owned())
            }
        }
    }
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
    connection: Arc<Connection>,
    terminal: Option<OwnedFd>,
}

#[async_trait]
impl ProgramControl for Control {
    async fn resize(&self, size: TerminalSize) {
        if let Some(terminal) = &self.terminal {
            // Fails only after the end of the program.
            let _ = set_size(terminal, size);
        }
    }

    async fn signal(&self, signal: &'static str) {
        if let Ok(signal) = format!("SIG{signal}").parse::<nix::sys::signal::Signal>() {
            // Fails only after the end of the session, or if the session does not read its requests.
            let _ = channel::send(&self.connection.0, &Request::Signal(signal as i32), &[]);
        }
    }
}
