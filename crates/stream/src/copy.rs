//! Copies bytes between two connections.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{Either, select};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, sleep, timeout};

use crate::{ByteStream, CHUNK_BYTES, Duplex};

/// Time without any byte after which a half-closed stream ends.
const HALF_CLOSED_TIMEOUT: Duration = Duration::from_mins(10);
/// Time for which a program may not read before its stream is tested. If the other side has closed, the test discards the
/// bytes that are still on their way.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of these tests.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Time for the node to receive the reason of a failure.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Buffer for discarded bytes.
const DISCARD_BYTES: usize = 4 << 10;

/// Side of [`copy`] that sent bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// The first argument.
    A,
    /// The second argument.
    B,
}

/// Copies bytes in both directions until both have ended, or until a read fails. Calls `on_bytes` with the sender and
/// size of each chunk.
///
/// A program may answer and close its connection before it has read everything. So a failed write ends only its direction,
/// and the answer still arrives.
pub async fn copy(a: impl Duplex, b: impl Duplex, on_bytes: impl Fn(Sender, usize) + Sync) -> io::Result<()> {
    copy_both(a, b, on_bytes, false).await
}

/// Like [`copy`], but ends as soon as a write to `node` fails. So the heartbeats of [`copy_to_program`] work through a relay.
pub async fn relay(node: impl Duplex, agent: impl Duplex) -> io::Result<()> {
    copy_both(node, agent, |_, _| {}, true).await
}

/// Like [`copy`], but also ends if the stream is closed while the program does not read. The end of the stream then waits
/// behind unread bytes, and only a write detects it. Tells the node why the copy failed.
pub async fn copy_to_program(stream: ByteStream<impl Duplex>, program: impl Duplex) -> io::Result<()> {
    let shared = Mutex::new((stream, None));
    let copied = copy_watched(&shared, program).await;
    let (mut stream, _) = shared.into_inner().unwrap_or_else(PoisonError::into_inner);
    let reason = match &copied {
        Ok(()) if stream.is_read_ended() => return copied,
        Ok(()) => "the program closed the connection".to_owned(),
        Err(error) => format!("the connection to the program failed: {error}"),
    };
    let explain = async {
        stream.abort(&reason).await?;
        stream.linger().await
    };
    let _ = timeout(REASON_TIMEOUT, explain).await;
    copied
}

async fn copy_watched(shared: &Shared<ByteStream<impl Duplex>>, program: impl Duplex) -> io::Result<()> {
    let mut copied = pin!(copy(Watched(shared), program, |_, _| {}));
    loop {
        if let Ok(copied) = timeout(HEARTBEAT_INTERVAL, &mut copied).await {
            return copied;
        }
        poll_fn(|cx| {
            let (stream, unread_since) = &mut *lock(shared);
            let is_stalled = unread_since.is_some_and(|since| since.elapsed() >= STALL_TIMEOUT);
            Poll::Ready(if is_stalled {
                stream.send_heartbeat(cx)
            } else {
                Ok(())
            })
        })
        .await?;
    }
}

/// A stream, and the time of its last read unless a read is waiting.
type Shared<S> = Mutex<(S, Option<Instant>)>;

struct Watched<'a, S>(&'a Shared<S>);

fn lock<S>(shared: &Shared<S>) -> MutexGuard<'_, (S, Option<Instant>)> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: Duplex> AsyncRead for Watched<'_, S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (stream, unread_since) = &mut *lock(self.0);
        let read = Pin::new(stream).poll_read(cx, buf);
        *unread_since = read.is_ready().then(Instant::now);
        read
    }
}

impl<S: Duplex> AsyncWrite for Watched<'_, S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut lock(self.0).0).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(self.0).0).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut lock(self.0).0).poll_shutdown(cx)
    }
}

async fn copy_both(
    a: impl Duplex,
    b: impl Duplex,
    on_bytes: impl Fn(Sender, usize) + Sync,
    needs_a: bool,
) -> io::Result<()> {
    let (a_reader, a_writer) = tokio::io::split(a);
    let (b_reader, b_writer) = tokio::io::split(b);
    let is_active = AtomicBool::new(false);
    let on_bytes = |sender, count| {
        is_active.store(true, Ordering::Relaxed);
        on_bytes(sender, count);
    };
    let there = pin!(copy_direction(a_reader, b_writer, false, |count| on_bytes(
        Sender::A,
        count
    )));
    let back = pin!(copy_direction(b_reader, a_writer, needs_a, |count| on_bytes(
        Sender::B,
        count
    )));
    match select(there, back).await {
        Either::Left((reader, back)) => finish(back, reader?, &is_active).await,
        Either::Right((reader, there)) => finish(there, reader?, &is_active).await,
    }
}

/// Waits for the other direction of a half-closed stream, as long as it transfers bytes. Over TCP, a side that has closed its
/// connection completely looks the same until something is written to it.
async fn finish<R>(
    mut copied: Pin<&mut impl Future<Output = io::Result<R>>>,
    ended: impl AsyncRead + Unpin,
    is_active: &AtomicBool,
) -> io::Result<()> {
    let mut closed = pin!(closed(ended));
    loop {
        tokio::select! {
            biased;
            copied = copied.as_mut() => return copied.map(drop),
            error = closed.as_mut() => return Err(error),
            () = sleep(HALF_CLOSED_TIMEOUT) => if !is_active.swap(false, Ordering::Relaxed) {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
}

/// Waits until a side has closed its connection, and discards what it still sends. Only a [`ByteStream`](crate::ByteStream)
/// reports that after its end.
async fn closed(mut reader: impl AsyncRead + Unpin) -> io::Error {
    let mut discarded = vec![0; DISCARD_BYTES];
    loop {
        match reader.read(&mut discarded).await {
            Ok(0) => return pending().await,
            Ok(_) => {}
            Err(error) => return error,
        }
    }
}

/// Copies bytes until the reader has ended or a write has failed, and returns the reader. If `needs_writer`, a failed write is
/// an error.
async fn copy_direction<R: AsyncRead + Unpin>(
    mut reader: R,
    mut writer: impl AsyncWrite + Unpin,
    needs_writer: bool,
    on_bytes: impl Fn(usize),
) -> io::Result<R> {
    loop {
        let chunk = poll_fn(|cx| {
            // Dropped while there is nothing to read, so that an idle stream has no buffer.
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            ready!(pin!(reader.read_buf(&mut chunk)).poll(cx))?;
            Poll::Ready(io::Result::Ok(chunk))
        });
        let chunk = chunk.await?;
        let written = match chunk.len() {
            0 => writer.shutdown().await,
            _ => write(&mut writer, &chunk).await,
        };
        match written {
            Ok(()) if !chunk.is_empty() => on_bytes(chunk.len()),
            Err(error) if needs_writer => return Err(error),
            _ => return Ok(reader),
        }
    }
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use bytes::BytesMut;
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn copy_ends_after_both_directions() {
        let ((mut near, a), (b, mut far)) = (duplex(100), duplex(100));
        let copied = tokio::spawn(copy(a, b, |_, _| {}));
        near.write_all(b"question").await.unwrap();
        near.shutdown().await.unwrap();
        let mut received = String::new();
        far.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "question");
        far.write_all(b"answer").await.unwrap();
        drop(far);
        received.clear();
        near.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "answer");
        copied.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn answer_arrives_although_the_question_was_not_read() {
        let ((mut near, a), (b, mut far)) = (duplex(10), duplex(10));
        let copied = tokio::spawn(copy(a, b, |_, _| {}));
        far.write_all(b"refused").await.unwrap();
        drop(far);
        assert!(near.write_all(&[0; 100]).await.is_err());
        let mut received = String::new();
        near.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "refused");
        copied.await.unwrap().unwrap();
    }

    /// Otherwise, users who cancel requests to a program that hangs would use up the streams of its agent.
    #[tokio::test(start_paused = true)]
    async fn stream_ends_at_once_if_one_side_is_closed() {
        for is_shut_down in [false, true] {
            let ((near, a), (b, _silent)) = (duplex(100), duplex(100));
            let copied = tokio::spawn(copy(ByteStream::server(a), b, |_, _| {}));
            let mut near = ByteStream::client(near, BytesMut::new());
            if is_shut_down {
                near.shutdown().await.unwrap();
            }
            near.close().await.unwrap();
            drop(near);
            let copied = timeout(Duration::from_secs(1), copied).await;
            assert!(copied.expect("the stream ends").unwrap().is_err());
        }
    }

    /// Regression: a user filled streams that the program never read, and the agent kept them after the node had closed them.
    #[tokio::test(start_paused = true)]
    async fn closed_stream_ends_although_the_program_does_not_read() {
        for (is_relayed, has_ended_output) in [(false, false), (false, true), (true, false), (true, true)] {
            let ((near, mut a), (b, mut program)) = (duplex(100), duplex(100));
            if is_relayed {
                let (agent, relayed) = duplex(100);
                tokio::spawn(relay(std::mem::replace(&mut a, agent), relayed));
            }
            let copied = tokio::spawn(copy_to_program(ByteStream::client(a, BytesMut::new()), b));
            let mut node = ByteStream::server(near);
            if has_ended_output {
                program.shutdown().await.unwrap();
            }
            let filled = timeout(STALL_TIMEOUT * 3, node.write_all(&vec![0; 1 << 20])).await;
            assert!(filled.is_err() && !copied.is_finished());
            drop(node);
            let copied = timeout(STALL_TIMEOUT, copied).await;
            assert!(copied.expect("the stream ends").unwrap().is_err());
        }
    }

    /// A client that vanishes looks like one that only stopped writing, and a stopped program does not react to either.
    #[tokio::test(start_paused = true)]
    async fn half_closed_stream_without_traffic_ends() {
        let ((near, a), (b, mut far)) = (duplex(100), duplex(100));
        let copied = tokio::spawn(copy(a, b, |_, _| {}));
        drop(near);
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        let copied = timeout(Duration::from_hours(1), copied).await;
        assert!(copied.expect("the stream ends").unwrap().is_err());
    }
}
