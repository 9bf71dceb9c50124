//! Accepts HTTP connections and limits their number and duration.
//!
//! axum's own `serve` has no timeouts, so silent clients could occupy all connections. Here, every phase of a connection
//! has one ([`timeouts`]). Only HTTP/1.1 is served, because hyper-util waits for the HTTP/2 preface without a timeout.
//! Connections beyond the limits are closed immediately, so that the client tries another node.

mod accept;
mod buffers;
mod capacity;
mod timeouts;
mod tls;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use regent_node::api::slow_reader::SlowReader;
use regent_node::options::Limits;
use regent_panics::contain;
use regent_rest::HttpService;
use regent_session_streams::browser::SessionsOnly;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::accept::Accepted;
pub(crate) use self::accept::{Accept, Simulated};
use self::buffers::{LargeBuffers, ReadBuffer};
use self::capacity::{Capacity, Slot};
use self::timeouts::StreamWithTimeouts;
pub(crate) use self::tls::TlsPort;

/// Delay after a failed accept. Usually the process has no free file descriptors, which only time resolves.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Serves connections until `stop` is cancelled, then finishes the requests in flight. The caller limits how long that may
/// take.
pub(crate) async fn serve(
    mut listener: impl Accept,
    service: Arc<HttpService>,
    limits: Limits,
    stop: CancellationToken,
) {
    let capacity = Capacity::new(limits.connections_per_address);
    let large_buffers = LargeBuffers::new();
    let connections = TaskTracker::new();
    let mut is_failing = false;
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.next() => accepted,
        };
        let (raw, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if !is_failing {
                    tracing::warn!(%error, "failed to accept a connection; retrying");
                }
                is_failing = true;
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        is_failing = false;
        let slot = match capacity.enter(from.ip()) {
            Ok(slot) => slot,
            Err(reason) => {
                metrics::counter!("regent_http_connections_refused_total").increment(1);
                tracing::debug!(%from, %reason, "refused a connection");
                continue;
            }
        };
        let handshake = listener.handshake(raw, from);
        let buffer = large_buffers.start(from.ip());
        let service = service.clone();
        let stop = stop.clone();
        connections.spawn(async move {
            let accepted = tokio::select! {
                accepted = handshake => accepted,
                () = stop.cancelled() => None,
            };
            if let Some(accepted) = accepted {
                let head_timeout = limits.request_head_timeout;
                let connection = serve_connection(accepted, from, slot, buffer, service, head_timeout, stop);
                let _ = contain(connection).await;
            }
        });
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// Serves one connection until it ends, or until `stop` is cancelled and the request in flight is finished. Not part of
/// [`serve`], which is compiled once per kind of port.
async fn serve_connection(
    accepted: Accepted,
    from: SocketAddr,
    slot: Slot,
    buffer: Arc<ReadBuffer>,
    service: Arc<HttpService>,
    head_timeout: Duration,
    stop: CancellationToken,
) {
    let slow_reader = SlowReader::default();
    let of_requests = slow_reader.clone();
    let of_heads = buffer.clone();
    let service = service_fn(move |mut request: Request<Incoming>| {
        of_heads.expect_head(false);
        request.extensions_mut().insert(ConnectInfo::<SocketAddr>(from));
        if accepted.sessions_only {
            request.extensions_mut().insert(SessionsOnly);
        }
        request.extensions_mut().insert(of_requests.clone());
        let service = service.clone();
        // Boxed, so that idle connections do not keep the memory of this future.
        Box::pin(async move { Ok::<_, !>(service.respond(request.map(Body::new)).await) })
    });
    let (client, descriptor) = slot.split();
    let (stream, timer) = StreamWithTimeouts::new(
        accepted.stream,
        descriptor,
        buffer.clone(),
        head_timeout,
        slow_reader,
    );
    let connection = Builder::new()
        .max_buf_size(buffers::LARGE_BYTES)
        .timer(timer)
        .header_read_timeout(timeouts::IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut connection = pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%from, %error, "connection failed");
    }
    buffer.release();
    drop(client);
}
