//! Server side of the peer transport: accepts connections, authenticates peers and serves their requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_panics::{Panicked, contain};
use regent_types::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::channel::write_frames;
use super::connection::{Connection, ConnectionError};
use super::handshake::accept;
use super::peers::AcceptedConnection;
use super::tunnel::StreamHandler;
use super::wire::{Purpose, Request, Response, decode, encode};
use super::{replicate, snapshot, tunnel};
use crate::connection_limiter::{ConnectionLimiter, ConnectionPermit};
use crate::descriptors::ConnectionLimits;
use crate::machine::Raft;
use crate::membership::identity::NodeIdentity;
use crate::membership::refusal::Refusal;
use crate::offload::Offload;
use crate::sockets::{Port, Stream};
use crate::state::State;

/// Maximum connections from one address, so that one client cannot lock out the members. Twice the number
/// that six other members need if they share one address.
const MAX_PER_ADDRESS: NonZeroUsize = const { NonZeroUsize::new(64).expect("not 0") };

/// Maximum concurrent requests per connection; further ones are answered with `Busy`.
const MAX_CONCURRENT_REQUESTS: usize = 512;

/// Interval of checking that a connected peer is still a member.
const MEMBERSHIP_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

/// Maximum time that a vote request, entries or a snapshot wait for openraft to start. Below the shortest replication
/// timeout, so that the leader has not given up on the connection.
const RAFT_START_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Maximum number of distinct rejections remembered, so that each is logged only once.
const MAX_LOGGED_ERRORS: usize = 64;

/// Connects the listener to the node that it serves.
pub(crate) trait PeerHandler: Send + Sync + 'static {
    /// Handles one request of an authenticated peer.
    fn handle(self: Arc<Self>, from: NodeId, request: Request) -> BoxFuture<'static, Response>;
    /// Accepts a byte stream for the node's service.
    fn accept_stream(&self, header: Bytes) -> Result<StreamHandler, String>;
    /// Returns openraft, which is set once it is running.
    fn raft(&self) -> &SetOnce<Raft>;
    /// Returns the data folder, where received snapshots are stored.
    fn data(&self) -> &Path;
    /// Returns the applied state. A received snapshot gets its type.
    fn state(&self) -> Arc<dyn State>;
    /// Returns where blocking file operations run.
    fn offload(&self) -> Offload;
    /// Records that a frame from this peer arrived.
    fn record_contact(&self, from: NodeId);
    /// Records a connection from this peer, until the returned value is dropped.
    fn accept_connection(&self, from: NodeId) -> Option<AcceptedConnection>;
}

/// Accepts connections until `stop` is cancelled. Cancelling it also closes all accepted connections.
pub(crate) async fn run(
    mut listener: Box<dyn Port>,
    identity: Arc<NodeIdentity>,
    handler: Arc<impl PeerHandler>,
    tasks: TaskTracker,
    stop: CancellationToken,
) {
    let limits = ConnectionLimits::current();
    let slots = Arc::new(Semaphore::new(limits.peers));
    let stream_slots = Arc::new(Semaphore::new(limits.streams));
    let limiter = ConnectionLimiter::new(MAX_PER_ADDRESS);
    let refused = Arc::new(Mutex::new(BTreeSet::new()));
    let mut failing = false;
    loop {
        let slot = tokio::select! {
            slot = slots.clone().acquire_owned() => slot.expect("the semaphore is never closed"),
            () = stop.cancelled() => return,
        };
        let (stream, addr) = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => {
                    failing = false;
                    accepted
                }
                Err(error) => {
                    // Usually the process is out of file descriptors. Accepting again immediately would spin.
                    if !failing {
                        tracing::warn!(%error, "failed to accept a peer connection; retrying");
                    }
                    failing = true;
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                    continue;
                }
            },
            () = stop.cancelled() => return,
        };
        let Some(place) = limiter.enter(addr.ip()) else {
            metrics::counter!("regent_peer_connections_failed_total", "kind" => "too_many").increment(1);
            tracing::debug!(from = %addr, "rejected peer connection: too many connections from this address");
            continue;
        };
        let identity = identity.clone();
        let handler = handler.clone();
        let refused = refused.clone();
        let stop = stop.clone();
        let stream_slots = stream_slots.clone();
        tasks.spawn(async move {
            let served = serve(stream, &identity, handler, (slot, place), &stream_slots);
            let error = tokio::select! {
                error = served => error,
                () = stop.cancelled() => return,
            };
            record_failure(&error, addr.ip(), &refused);
        });
    }
}

/// Counts a failed connection and logs each distinct error once per address.
fn record_failure(error: &ConnectionError, from: IpAddr, seen: &Mutex<BTreeSet<String>>) {
    let kind = match error {
        ConnectionError::Refused(Refusal::ClusterNotFormed) | ConnectionError::Closed => return,
        ConnectionError::Refused(_) => "refused",
        ConnectionError::Malformed(_) => "malformed",
        ConnectionError::Tls(_) => "tls",
        ConnectionError::Foreign => "foreign",
        ConnectionError::Io(_) => "io",
        ConnectionError::Silent => "silent",
    };
    metrics::counter!("regent_peer_connections_failed_total", "kind" => kind).increment(1);
    if !error.is_fault() {
        tracing::debug!(%from, %error, "peer connection closed");
        return;
    }
    let mut seen = seen.lock();
    if seen.len() < MAX_LOGGED_ERRORS && seen.insert(format!("{from} {error}")) {
        tracing::error!(%from, %error, "rejected peer connection");
    }
}

/// Serves one connection. `permits` count it until it is known to be a byte stream, of which a node may have many more.
async fn serve(
    stream: Stream,
    identity: &NodeIdentity,
    handler: Arc<impl PeerHandler>,
    permits: (OwnedSemaphorePermit, ConnectionPermit),
    stream_slots: &Semaphore,
) -> ConnectionError {
    // Catch panics: the peer is not authenticated yet.
    let (connection, purpose) = match contain(accept(identity, stream)).await {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => return error,
        Err(Panicked(_)) => return ConnectionError::Closed,
    };
    let peer = connection.peer;
    let mut permits = Some(permits);
    let mut stream_slot = None;
    if purpose == Purpose::Stream {
        let Ok(slot) = stream_slots.try_acquire() else {
            return ConnectionError::Closed;
        };
        stream_slot = Some(slot);
        permits = None;
    }
    let accepted = handler.accept_connection(peer);
    let served = serve_purpose(connection, purpose, handler);
    let error = tokio::select! {
        error = served => error,
        () = removed(identity, peer) => ConnectionError::Closed,
    };
    drop((permits, stream_slot, accepted));
    error
}

/// Returns once the peer is no longer a member. This closes connections made before its removal; the
/// handshake rejects new ones.
async fn removed(identity: &NodeIdentity, peer: NodeId) {
    while !identity.was_removed(peer) {
        tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
    }
}

async fn serve_purpose(
    connection: Connection,
    purpose: Purpose,
    handler: Arc<impl PeerHandler>,
) -> ConnectionError {
    let peer = connection.peer;
    match purpose {
        Purpose::Identity | Purpose::Control | Purpose::Work => {
            serve_requests(connection, purpose, handler).await
        }
        Purpose::Log => match wait_for_raft(handler.raft()).await {
            Some(raft) => replicate::serve(connection, raft, move || handler.record_contact(peer)).await,
            None => Refusal::ClusterNotFormed.into(),
        },
        Purpose::Stream => tunnel::serve(connection, |header| handler.accept_stream(header)).await,
        Purpose::Snapshot => match wait_for_raft(handler.raft()).await {
            Some(raft) => {
                snapshot::receive(
                    connection,
                    &raft,
                    handler.data(),
                    handler.offload(),
                    handler.state(),
                )
                .await
            }
            None => Refusal::ClusterNotFormed.into(),
        },
    }
}

/// Waits until openraft has applied the stored log. The leader connects as soon as it hears from a restarted node, which is
/// earlier. After a refusal, the node would get its missing entries only at the end of the leader's backoff.
pub(crate) async fn wait_for_raft(raft: &SetOnce<Raft>) -> Option<Raft> {
    let started = tokio::time::timeout(RAFT_START_TIMEOUT, raft.wait()).await;
    started.ok().cloned()
}

async fn serve_requests(
    connection: Connection,
    purpose: Purpose,
    handler: Arc<impl PeerHandler>,
) -> ConnectionError {
    let Connection {
        mut reader,
        writer,
        peer,
        ..
    } = connection;
    let (responses, outgoing) = mpsc::channel(MAX_CONCURRENT_REQUESTS);
    let mut writing = tokio::spawn(write_frames(writer, outgoing));
    let slots = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let error = loop {
        let frame = tokio::select! {
            frame = reader.next() => frame,
            _ = &mut writing => break ConnectionError::Closed,
        };
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => break error.into(),
            None => break ConnectionError::Closed,
        };
        handler.record_contact(peer);
        let (id, request): (u64, Request) = match decode(&frame) {
            Ok(request) => request,
            Err(error) => break error.into(),
        };
        if !allowed(purpose, &request) {
            let refusal = Response::Failed("this request is not allowed on this connection".to_owned());
            if responses.send(encode(&(id, refusal))).await.is_err() {
                break ConnectionError::Closed;
            }
            continue;
        }
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            if responses.send(encode(&(id, Response::Busy))).await.is_err() {
                break ConnectionError::Closed;
            }
            continue;
        };
        let handler = handler.clone();
        let responses = responses.clone();
        tokio::spawn(async move {
            // A panic must not stop this node: the client may repeat the same request on every node.
            let response = contain(handler.handle(peer, request)).await.unwrap_or_else(|_| {
                Response::Failed("the request caused a panic; see this node's log".to_owned())
            });
            let mut frame = encode(&(id, response));
            if frame.len() > purpose.max_frame() {
                tracing::error!(
                    bytes = frame.len(),
                    purpose = purpose.as_str(),
                    "response exceeds the maximum frame size; sending an error instead"
                );
                frame = encode(&(id, Response::Failed("the response is too large".to_owned())));
            }
            let _ = responses.send(frame).await;
            drop(slot);
        });
    };
    writing.abort();
    error
}

/// Returns true if this request is allowed on connections for `purpose`. Raft requests need a connection that
/// is only accepted once the cluster is formed.
fn allowed(purpose: Purpose, request: &Request) -> bool {
    match request {
        Request::Ping => true,
        Request::Identify | Request::StoreManifest(_) => purpose == Purpose::Identity,
        Request::Vote(_)
        | Request::PreVote(_)
        | Request::Append(_)
        | Request::TransferLeader(_)
        | Request::Status(_) => purpose == Purpose::Control,
        Request::Propose { .. } | Request::ReadIndex { .. } | Request::Call(_) => purpose == Purpose::Work,
    }
}
