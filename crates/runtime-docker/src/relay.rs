//! The relay: a program inside a session's container that connects the agent to the container's ports.
//!
//! The agent starts it with the engine's `exec` and speaks HTTP/2 on its standard input and output. Each `CONNECT` request
//! is one TCP connection, with its own flow control. So the agent needs no route to the container, and the container needs
//! no network. The relay exits when its input ends.
//!
//! The relay has no more rights than the session. The agent trusts it as little as the programs behind it.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::unix::pipe;

/// Maximum number of open connections of one relay.
const MAX_CONNECTIONS: u32 = 1024;
/// Bytes in flight per connection and direction.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;
/// Bytes in flight on all connections. Covers all of their windows, so that stalled connections never block another one.
pub(crate) const TOTAL_WINDOW: u32 = MAX_CONNECTIONS * STREAM_WINDOW;
/// Maximum size of a frame, and size of the buffers for copying.
pub(crate) const FRAME_BYTES: u32 = 64 << 10;

/// Serves the agent on standard input and output until the agent disconnects.
pub fn run() -> io::Result<()> {
    // One thread, because threads count against the session's limit of processes.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    runtime.block_on(async {
        let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
        let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
        http2::Builder::new(TokioExecutor::new())
            .max_concurrent_streams(MAX_CONNECTIONS)
            .max_pending_accept_reset_streams(MAX_CONNECTIONS as usize)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(TOTAL_WINDOW)
            .max_frame_size(FRAME_BYTES)
            .serve_connection(TokioIo::new(tokio::io::join(input, output)), service_fn(serve))
            .await
            .map_err(io::Error::other)
    })
}

async fn serve(request: Request<Incoming>) -> Result<Response<Empty<Bytes>>, !> {
    let mut response = Response::default();
    match connect(&request).await {
        Some(program) => {
            let (input, output) = program.into_split();
            let mut program = tokio::io::join(EagerReader(input), output);
            tokio::spawn(async move {
                let agent = hyper::upgrade::on(request).await.map_err(io::Error::other)?;
                let mut agent = TokioIo::new(agent);
                let size = FRAME_BYTES as usize;
                tokio::io::copy_bidirectional_with_sizes(&mut agent, &mut program, size, size).await
            });
        }
        None => *response.status_mut() = StatusCode::BAD_GATEWAY,
    }
    Ok(response)
}

/// Connects to the requested port. The request has the container's own address, but a program may listen on a loopback
/// address only.
async fn connect(request: &Request<Incoming>) -> Option<TcpStream> {
    let own: SocketAddr = request.uri().authority()?.as_str().parse().ok()?;
    let addresses = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into(), own.ip()];
    let addresses = addresses.map(|address| SocketAddr::new(address, own.port()));
    let stream = TcpStream::connect(&addresses[..]).await.ok()?;
    stream.set_nodelay(true).ok()?;
    Some(stream)
}

/// Reads a socket until it would block. tokio stops after a short read and relies on `EPOLLRDHUP` for the end of the stream.
/// Older versions of gVisor do not report that event, so an end that arrives together with data would be missed.
struct EagerReader(OwnedReadHalf);

impl AsyncRead for EagerReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.as_ref().poll_read_ready(cx))?;
            match self.0.try_read(buffer.initialize_unfilled()) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read.map(|bytes| buffer.advance(bytes))),
            }
        }
    }
}
