//! Messages between agent, shim and sandbox: one JSON value per packet of a Unix socket, with descriptors.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use regent_types::stream::ExecRequest;
use rustix::net::sockopt::{self, Timeout};
use rustix::net::{
    self, AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Maximum number of descriptors in a message: the sockets of three name servers, and a folder.
const MAX_DESCRIPTORS: usize = 7;
/// Maximum size of a message, which holds at most the arguments of one program.
const MAX_MESSAGE_BYTES: usize = 400 << 10;
/// Requests that may wait for the parent of a session. A browser opens dozens of connections at once.
const BACKLOG: i32 = 1024;
/// Name of the socket in a session's folder.
const SOCKET: &str = "socket";

/// Request of the agent to the parent of a session's processes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Starts a program, which ends if the agent closes the connection.
    Exec(ExecRequest),
    /// Sends this signal to the program of the connection and its children.
    Signal(i32),
    /// Creates a TCP socket in the session's network.
    Socket { ipv6: bool },
}

/// Reply to a [`Request`], to the start of a shim, or to a step in the start of a sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The request succeeded. Its results are descriptors.
    Done,
    Failed(Failure),
    /// The program ended with this status of `wait`.
    Exited(i32),
}

/// Reason why a start or request failed.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// True if a retry cannot succeed.
    pub(crate) permanent: bool,
}

/// Returns a function that describes an error as a failure that may pass.
pub(crate) fn failed<E: Into<io::Error>>(what: &str) -> impl FnOnce(E) -> Failure {
    move |error| Failure {
        reason: format!("{what}: {}", error.into()),
        permanent: false,
    }
}

/// Received message.
pub(crate) struct Message<T> {
    pub(crate) value: T,
    pub(crate) descriptors: Vec<OwnedFd>,
    /// Pid of the sender in the namespace of the receiver, if the socket has `SO_PASSCRED`.
    pub(crate) sender: Option<u32>,
}

impl Message<Reply> {
    /// Returns the message if it reports success.
    pub(crate) fn done(self) -> Result<Self, Failure> {
        match self.value {
            Reply::Done => Ok(self),
            Reply::Failed(failure) => Err(failure),
            Reply::Exited(_) => Err(failed("unexpected reply")(io::ErrorKind::InvalidData)),
        }
    }
}

/// Returns two connected sockets. The first one waits at most `timeout` for a message.
pub(crate) fn pair(timeout: Duration) -> io::Result<(OwnedFd, OwnedFd)> {
    let pair = net::socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )?;
    sockopt::set_socket_timeout(&pair.0, Timeout::Recv, Some(timeout))?;
    Ok(pair)
}

/// Creates the socket of the session in this folder. It never blocks.
pub(crate) fn listen(folder: &Path) -> io::Result<OwnedFd> {
    // Left by an earlier run of the session. If this fails, so does the next call.
    let _ = std::fs::remove_file(folder.join(SOCKET));
    let socket = with_address(folder, |socket, address| net::bind(socket, address))?;
    net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Connects to the socket of the session in this folder. The connection never blocks.
pub(crate) fn connect(folder: &Path) -> io::Result<OwnedFd> {
    let socket = with_address(folder, |socket, address| net::connect(socket, address))?;
    sockopt::set_socket_send_buffer_size(&socket, MAX_MESSAGE_BYTES)?;
    Ok(socket)
}

fn with_address(
    folder: &Path,
    act: impl FnOnce(&OwnedFd, &SocketAddrUnix) -> rustix::io::Result<()>,
) -> io::Result<OwnedFd> {
    // The folder's own path may exceed the 108 bytes of a socket address.
    let folder = File::open(folder)?;
    let address = SocketAddrUnix::new(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    act(&socket, &address)?;
    Ok(socket)
}

/// Sends a message.
pub(crate) fn send(
    socket: impl AsFd,
    value: &impl Serialize,
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(
        descriptors.is_empty() || control.push(SendAncillaryMessage::ScmRights(descriptors)),
        "a message has at most {MAX_DESCRIPTORS} descriptors"
    );
    let bytes = serde_json::to_vec(value)?;
    net::sendmsg(socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives a message. Returns `UnexpectedEof` if the other side has closed the connection.
pub(crate) fn receive<T: DeserializeOwned>(socket: impl AsFd) -> io::Result<Message<T>> {
    let peek = || net::recv(&socket, &mut [0; 1], RecvFlags::PEEK | RecvFlags::TRUNC);
    let (_, size) = rustix::io::retry_on_intr(peek)?;
    if size == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut bytes = vec![0; size.min(MAX_MESSAGE_BYTES)];
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS), ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    net::recvmsg(
        &socket,
        &mut [IoSliceMut::new(&mut bytes)],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    let mut descriptors = Vec::new();
    let mut sender = None;
    for part in control.drain() {
        match part {
            RecvAncillaryMessage::ScmRights(received) => descriptors.extend(received),
            RecvAncillaryMessage::ScmCredentials(of) => sender = Some(of.pid.as_raw_pid().unsigned_abs()),
            _ => {}
        }
    }
    Ok(Message {
        value: serde_json::from_slice(&bytes)?,
        descriptors,
        sender,
    })
}
