//! Connections to pods through the API server.
//!
//! They differ from TCP in two ways:
//!
//! - The server reports a closed port some time after it has accepted the connection, and never reports an open one.
//!   [`PortForwarder`] therefore waits for an error, unless the port is known to be open.
//! - One direction cannot end before the other. [`ForwardedStream`] gives the program some time to answer before it closes
//!   the connection.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use regent_stream::BoxedDuplex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::io::StreamReader;

use crate::api::{ApiError, NamespaceClient};
use crate::websocket::{self, Incoming};

/// Channel of the data from the port. The only other channel carries errors.
const DATA: u8 = 0;
/// Time within which the server reports a closed port, also on a busy node.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without data after which a connection is closed once the client has sent everything.
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of remembered ports. When it is reached, all are forgotten, because most belong to former pods.
const MAX_KNOWN_PORTS: usize = 4_096;

/// Forwards ports of pods.
#[derive(Debug, Default)]
pub(crate) struct PortForwarder {
    known: Arc<KnownPorts>,
}

/// Ports on which a program has answered, by pod.
#[derive(Debug, Default)]
struct KnownPorts(Mutex<BTreeSet<(String, u16)>>);

impl PortForwarder {
    /// Connects to a port of a pod. With `is_open`, does not wait for a refusal.
    pub(crate) async fn connect(
        &self,
        client: &NamespaceClient,
        pod: &str,
        port: u16,
        is_open: bool,
    ) -> Result<ForwardedStream, ApiError> {
        let (input, outgoing) = websocket::input();
        let (send, incoming) = websocket::split(client.forward_port(pod, port).await?, outgoing);
        // Ends when `input` is dropped.
        tokio::spawn(send);
        let mut output = data(incoming).peekable();
        let port = (pod.to_owned(), port);
        if !is_open
            && !self.known.0.lock().contains(&port)
            && let Ok(Some(Err(error))) =
                tokio::time::timeout(REFUSAL_TIMEOUT, Pin::new(&mut output).peek()).await
        {
            return Err(ApiError::PortClosed(error.to_string()));
        }
        let stream = tokio::io::join(StreamReader::new(output), input);
        Ok(ForwardedStream::new(Box::new(stream), port, self.known.clone()))
    }
}

/// Returns the data from a port, and the server's error.
fn data(incoming: Incoming) -> BoxStream<'static, io::Result<Bytes>> {
    // The server first sends the number of the port on both channels.
    let data = incoming.skip(2).and_then(|(channel, content)| {
        std::future::ready(match channel {
            DATA => Ok(content),
            _ => Err(io::Error::other(String::from_utf8_lossy(&content))),
        })
    });
    data.boxed()
}

impl KnownPorts {
    fn update(&self, port: (String, u16), is_open: bool) {
        let mut ports = self.0.lock();
        if is_open {
            if ports.len() >= MAX_KNOWN_PORTS {
                ports.clear();
            }
            ports.insert(port);
        } else {
            ports.remove(&port);
        }
    }
}

/// Connection to a program in a pod.
pub(crate) struct ForwardedStream {
    stream: BoxedDuplex,
    /// The port, until the first data or the end of the connection shows whether it is open.
    port: Option<(String, u16)>,
    known: Arc<KnownPorts>,
    /// Runs once the client has sent everything.
    linger: Option<Pin<Box<Sleep>>>,
    /// Task that waits for data.
    reader: Option<Waker>,
}

impl ForwardedStream {
    fn new(stream: BoxedDuplex, port: (String, u16), known: Arc<KnownPorts>) -> Self {
        Self {
            stream,
            port: Some(port),
            known,
            linger: None,
            reader: None,
        }
    }
}

impl AsyncRead for ForwardedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buf) {
            if let Some(port) = self.port.take() {
                self.known.update(port, buf.filled().len() > filled);
            }
            if let Some(linger) = &mut self.linger {
                linger.as_mut().reset(Instant::now() + LINGER_TIMEOUT);
            }
            return Poll::Ready(read);
        }
        if let Some(linger) = &mut self.linger {
            ready!(linger.as_mut().poll(cx));
            // No data means the end.
            return Poll::Ready(Ok(()));
        }
        self.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for ForwardedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Keeps the connection open for the program's answer.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        if self.linger.is_none() {
            self.linger = Some(Box::pin(sleep_until(Instant::now() + LINGER_TIMEOUT)));
            if let Some(reader) = self.reader.take() {
                reader.wake();
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn program_can_answer_after_the_client_has_sent_everything() {
        let (stream, mut program) = duplex(100);
        let known = Arc::new(KnownPorts::default());
        let port = ("pod".to_owned(), 80);
        let stream = ForwardedStream::new(Box::new(stream), port.clone(), known.clone());
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut answer = String::new();
        let client = async {
            writer.write_all(b"question").await.unwrap();
            writer.shutdown().await.unwrap();
        };
        let serve = async {
            let mut question = [0; 8];
            program.read_exact(&mut question).await.unwrap();
            tokio::time::sleep(LINGER_TIMEOUT / 2).await;
            program.write_all(b"answer").await.unwrap();
        };
        let started = Instant::now();
        let (read, ..) = tokio::join!(reader.read_to_string(&mut answer), client, serve);
        read.unwrap();
        assert_eq!(answer, "answer");
        // The program keeps its side open, so only the timeout ends the connection.
        assert_eq!(started.elapsed().as_secs(), (LINGER_TIMEOUT * 3 / 2).as_secs());
        assert!(known.0.lock().contains(&port));
    }

    #[tokio::test]
    async fn port_that_closes_without_data_is_forgotten() {
        let (stream, program) = duplex(100);
        let known = Arc::new(KnownPorts::default());
        let port = ("pod".to_owned(), 80);
        known.update(port.clone(), true);
        let mut stream = ForwardedStream::new(Box::new(stream), port, known.clone());
        drop(program);
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        assert!(known.0.lock().is_empty());
    }
}
