//! WebSocket connections to pods, for programs and forwarded ports. The first byte of a message is its channel.
//!
//! The container engine closes its socket as soon as it has written its last message, while megabytes may still be in
//! flight. Anything that it receives after that resets the connection and discards them. Two rules follow:
//!
//! - **Only version 4 of the protocol is offered.** The API server passes it through. It translates version 5 to SPDY,
//!   sends a ping every five seconds, and reports the resulting reset as exit code 0 (kubernetes/kubernetes#124571).
//! - **Keep-alive messages are sent only while no data arrives.** kube's own message loop sends them at any time. It also
//!   stops reading while it waits to send, which deadlocks a program that does the same.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, SinkExt as _, StreamExt as _};
use http::header::{HeaderValue, SEC_WEBSOCKET_PROTOCOL};
use kube::client::{Body, Connection};
use tokio::io::DuplexStream;
use tokio::sync::Notify;
use tokio_util::io::ReaderStream;

const PROTOCOL: HeaderValue = HeaderValue::from_static("v4.channel.k8s.io");
/// Channel of the input of a program or port.
const INPUT: u8 = 0;
/// Size of the buffer for input, and of the largest message that is sent.
const BUFFER_BYTES: usize = 64 << 10;
/// Time without data after which an empty message is sent. Load balancers often close connections after one idle minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Messages to a pod, each with its channel in the first byte.
pub(crate) type Outgoing = BoxStream<'static, Vec<u8>>;
/// Channel and content of the messages from a pod.
pub(crate) type Incoming = BoxStream<'static, io::Result<(u8, Bytes)>>;

/// Replaces the protocol versions that kube offers in a request.
pub(crate) fn offer_version_4(mut request: http::Request<Body>) -> http::Request<Body> {
    if let Some(offered) = request.headers_mut().get_mut(SEC_WEBSOCKET_PROTOCOL) {
        *offered = PROTOCOL;
    }
    request
}

/// Returns a writer, and the messages that carry its data on the input channel.
pub(crate) fn input() -> (DuplexStream, Outgoing) {
    let (writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    let messages = ReaderStream::with_capacity(reader, BUFFER_BYTES)
        .filter_map(|read| std::future::ready(read.ok().map(|bytes| [&[INPUT], &*bytes].concat())));
    (writer, messages.boxed())
}

/// Returns a future that sends `outgoing` and then closes the connection, and the received messages.
pub(crate) fn split(connection: Connection, mut outgoing: Outgoing) -> (BoxFuture<'static, ()>, Incoming) {
    let (mut sink, source) = connection.into_stream().split();
    let idle = Arc::new(Notify::new());
    let incoming = stream::unfold((source, idle.clone()), |(mut source, idle)| async move {
        loop {
            match tokio::time::timeout(KEEP_ALIVE_INTERVAL, source.next()).await {
                Err(_) => idle.notify_one(),
                Ok(None) => return None,
                Ok(Some(Err(error))) => return Some((Err(io::Error::other(error)), (source, idle))),
                Ok(Some(Ok(message))) if message.is_close() => return None,
                Ok(Some(Ok(message))) if message.is_binary() && message.len() > 1 => {
                    let mut content = message.into_data();
                    return Some((Ok((content.get_u8(), content)), (source, idle)));
                }
                Ok(Some(Ok(_))) => {}
            }
        }
    });
    // The receiver sees a broken connection too, and reports it.
    let send = async move {
        while let Some(message) = tokio::select! {
            message = outgoing.next() => message,
            () = idle.notified() => Some(Vec::new()),
        } {
            if sink.send(message.into()).await.is_err() {
                return;
            }
        }
        let _ = sink.close().await;
    };
    (send.boxed(), incoming.fuse().boxed())
}
