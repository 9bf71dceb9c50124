//! Timeouts of an HTTP connection.
//!
//! | phase | timeout |
//! | --- | --- |
//! | from the connection to the first byte | `request_head_timeout` |
//! | request head, from its first byte | `request_head_timeout` |
//! | idle between two requests | [`IDLE_TIMEOUT`] |
//! | request body | `http::body` |
//! | response that the client does not read | [`WRITE_TIMEOUT`], none for [streams of sessions](SlowReader) |
//!
//! hyper has one timeout for the request head, which also runs while a connection is idle. [`StreamWithTimeouts`] notices
//! the first byte of a head and shortens that timeout.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::Timer;
use parking_lot::Mutex;
use regent_node::api::slow_reader::SlowReader;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep, sleep_until};

use super::accept::Stream;
use super::buffers::ReadBuffer;

/// Maximum time between two requests on a connection. Proxies reuse idle connections and answer 502 when the node
/// closes one first: nginx and AWS keep them for 60 s, Go for 90 s, Google Cloud for 600 s.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(620);
/// Maximum time for which a client may stop reading a response.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// Connection with timeouts. It keeps its file descriptor's permit until the socket is closed, even after an upgrade to a
/// WebSocket.
pub(super) struct StreamWithTimeouts {
    io: Stream,
    buffer: Arc<ReadBuffer>,
    head: Arc<RequestHead>,
    /// Runs while a write makes no progress.
    stalled: Option<Pin<Box<Sleep>>>,
    slow_reader: SlowReader,
    _descriptor: OwnedSemaphorePermit,
}

/// Arrival of the request head that is being read.
#[derive(Default)]
struct RequestHead {
    first_byte: Mutex<Option<tokio::time::Instant>>,
}

impl StreamWithTimeouts {
    /// Returns the connection and the timer for hyper's timeout of the request head.
    pub(super) fn new(
        io: Stream,
        descriptor: OwnedSemaphorePermit,
        buffer: Arc<ReadBuffer>,
        head_timeout: Duration,
        slow_reader: SlowReader,
    ) -> (Self, HeadTimer) {
        let head = Arc::new(RequestHead::default());
        let timer = HeadTimer {
            buffer: buffer.clone(),
            head: head.clone(),
            timeout: head_timeout,
            first_byte_deadline: tokio::time::Instant::now() + head_timeout,
        };
        let stream = Self {
            io,
            buffer,
            head,
            stalled: None,
            slow_reader,
            _descriptor: descriptor,
        };
        (stream, timer)
    }

    /// Returns the result of a write, or an error if writes made no progress for [`WRITE_TIMEOUT`].
    fn progress<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_ready() || self.slow_reader.is_allowed.load(Ordering::Relaxed) {
            self.stalled = None;
            return written;
        }
        let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        ready!(stalled.as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for StreamWithTimeouts {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if let Some(limit) = self.buffer.read_limit() {
            let mut limited = (&mut self.io).take(limit as u64);
            ready!(Pin::new(&mut limited).poll_read(cx, buf))?;
            self.buffer.count(buf.filled().len() - before)?;
        } else {
            ready!(Pin::new(&mut self.io).poll_read(cx, buf))?;
        }
        if buf.filled().len() > before {
            self.head
                .first_byte
                .lock()
                .get_or_insert_with(tokio::time::Instant::now);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for StreamWithTimeouts {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.progress(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.progress(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        self.progress(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.io).poll_shutdown(cx);
        self.progress(cx, closed)
    }
}

/// Timer for hyper. Its sleeps end earlier if a request head starts but does not complete.
pub(super) struct HeadTimer {
    buffer: Arc<ReadBuffer>,
    head: Arc<RequestHead>,
    timeout: Duration,
    /// Deadline for the first byte of the connection.
    first_byte_deadline: tokio::time::Instant,
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    /// hyper calls this when it starts to wait for a request head.
    fn sleep_until(&self, idle_until: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.buffer.expect_head(true);
        let had_request = self.head.first_byte.lock().take().is_some();
        let until = if had_request {
            idle_until.into()
        } else {
            self.first_byte_deadline
        };
        Box::pin(HeadSleep {
            head: self.head.clone(),
            timeout: self.timeout,
            has_started: false,
            sleep: Box::pin(sleep_until(until)),
        })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

/// Ends when the connection was idle for too long, or when a request head did not arrive in time.
struct HeadSleep {
    head: Arc<RequestHead>,
    timeout: Duration,
    /// Whether the first byte of the head has arrived.
    has_started: bool,
    sleep: Pin<Box<Sleep>>,
}

impl hyper::rt::Sleep for HeadSleep {}

impl Future for HeadSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let first_byte = *self.head.first_byte.lock();
        if let Some(first_byte) = first_byte
            && !self.has_started
        {
            self.has_started = true;
            let deadline = first_byte + self.timeout;
            self.sleep.as_mut().reset(deadline);
        }
        self.sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex, split};
    use tokio::sync::Semaphore;
    use tokio::time::timeout;
    use tokio_util::either::Either;

    use super::*;
    use crate::listener::buffers::LargeBuffers;

    fn buffer() -> Arc<ReadBuffer> {
        LargeBuffers::new().start(std::net::Ipv4Addr::LOCALHOST.into())
    }

    /// Paused downloads used to end after a minute.
    #[tokio::test(start_paused = true)]
    async fn only_clients_of_sessions_may_stop_reading() {
        for is_session in [false, true] {
            let (_client, server) = duplex(1);
            let (reader, writer) = split(server);
            let io = tokio::io::join(Box::new(reader) as _, Box::new(writer) as _);
            let io = Either::Right(Either::Right(io));
            let descriptor = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            let slow_reader = SlowReader::default();
            if is_session {
                slow_reader.allow();
            }
            let (mut stream, _) =
                StreamWithTimeouts::new(io, descriptor, buffer(), WRITE_TIMEOUT, slow_reader);
            let written = timeout(Duration::from_hours(12), stream.write_all(b"response")).await;
            assert_eq!(written.is_err(), is_session, "{written:?}");
        }
    }

    /// Connections used to be closed 30 s after a request, so that proxies which reused them answered 502.
    #[tokio::test(start_paused = true)]
    async fn idle_time_does_not_count_towards_the_head_timeout() {
        let (head_timeout, idle) = (Duration::from_secs(30), Duration::from_secs(100));
        let head = Arc::new(RequestHead::default());
        let receive_byte = || *head.first_byte.lock() = Some(tokio::time::Instant::now());
        let start = tokio::time::Instant::now();
        let timer = HeadTimer {
            buffer: buffer(),
            head: head.clone(),
            timeout: head_timeout,
            first_byte_deadline: start + head_timeout,
        };
        let next_head = || timer.sleep_until(timer.now() + IDLE_TIMEOUT);
        next_head().await;
        assert_eq!(start.elapsed(), head_timeout, "without a first byte");

        receive_byte();
        let start = tokio::time::Instant::now();
        let mut waiting = next_head();
        assert!(
            timeout(idle, &mut waiting).await.is_err(),
            "idle connections stay open"
        );
        receive_byte();
        waiting.await;
        assert_eq!(
            start.elapsed(),
            idle + head_timeout,
            "counted from the first byte"
        );

        let start = tokio::time::Instant::now();
        next_head().await;
        assert_eq!(start.elapsed(), IDLE_TIMEOUT);
    }
}
