//! Client side of a request connection: sends many concurrent requests over one connection and reconnects
//! when it breaks.
//!
//! Writes depend on this invariant: [`RequestError::NotSent`] means that no byte of the request left this
//! process. Any later failure is [`RequestError::Lost`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use regent_dial::Backoff;
use regent_types::NodeId;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::addresses::Addresses;
use super::connection::{Connection, ConnectionError};
use super::handshake::dial;
use super::wire::{Purpose, Request, Response, decode, encode};
use crate::gather::gather;
use crate::membership::identity::NodeIdentity;
use crate::membership::refusal::Refusal;

/// Maximum requests waiting to be sent; further ones fail with `NotSent`.
const MAX_QUEUED: usize = 256;

/// Maximum requests in flight on one connection; further ones wait in the queue.
const MAX_IN_FLIGHT: usize = 512;

/// Maximum frames written before one flush.
const MAX_WRITE_BATCH: usize = 64;

/// Minimum and maximum backoff between connection attempts. Short, because a restarted peer should rejoin the
/// quorum quickly, and an attempt on a closed port is cheap.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Closes a connection with requests in flight if nothing was received for this long. A live peer answers
/// pings. TCP alone would need minutes to detect a machine that lost power.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of one write. Exceeded if the peer stops reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reason why a request has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RequestError {
    /// No byte of the request was sent.
    #[error("not sent")]
    NotSent,
    /// The request was sent at least in part, then the connection broke or the deadline passed.
    #[error("no response")]
    Lost,
}

/// State of the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// Not connected.
    Down {
        /// Time when the connection was lost.
        since: Instant,
        /// True if the address of the lost connection refuses connections, because no process listens there.
        refuses: bool,
        /// Error of the last attempt.
        why: String,
        /// True if the handshake failed for a reason that an operator must fix.
        is_fault: bool,
    },
    /// The peer rejected this node permanently; see [`NodeIdentity::is_permanent`].
    Refused(Refusal),
    /// Connected.
    Up,
}

struct QueuedRequest {
    request: Request,
    reply: oneshot::Sender<Result<Response, RequestError>>,
    expires: Instant,
}

/// Handle to the task that owns the connection. The task ends when all handles are dropped or the token is
/// cancelled.
#[derive(Clone)]
pub(crate) struct Channel {
    queue_sender: mpsc::Sender<QueuedRequest>,
    /// Ends the pause before the next attempt to connect.
    retry_now: Arc<Notify>,
    state: watch::Receiver<ConnectionState>,
}

impl Channel {
    /// Starts a task that connects to `peer` and reconnects after failures.
    pub(crate) fn spawn(
        identity: Arc<NodeIdentity>,
        peer: NodeId,
        addrs: Arc<Addresses>,
        purpose: Purpose,
        on_receive: Arc<dyn Fn() + Send + Sync>,
        stop: CancellationToken,
    ) -> Self {
        let (queue_sender, queue) = mpsc::channel(MAX_QUEUED);
        let (state_sender, state) = watch::channel(ConnectionState::Down {
            since: Instant::now(),
            refuses: false,
            why: "not connected yet".to_owned(),
            is_fault: false,
        });
        let retry_now = Arc::new(Notify::new());
        let task = ChannelTask {
            retry_now: retry_now.clone(),
            connected_to: None,
            identity,
            peer,
            addrs,
            purpose,
            on_receive,
            queue,
            state: state_sender,
        };
        tokio::spawn(async move {
            tokio::select! {
                () = task.run() => {}
                () = stop.cancelled() => {}
            }
        });
        Self {
            queue_sender,
            retry_now,
            state,
        }
    }

    /// Connects without waiting for the end of the backoff, because the peer has just connected to this node.
    pub(crate) fn retry_now(&self) {
        self.retry_now.notify_one();
    }

    /// Returns true if the connection is established.
    pub(crate) fn is_up(&self) -> bool {
        *self.state.borrow() == ConnectionState::Up
    }

    /// Returns a receiver of the connection state.
    pub(crate) fn state(&self) -> watch::Receiver<ConnectionState> {
        self.state.clone()
    }

    /// Sends `request` and waits for the response until `deadline`.
    pub(crate) async fn call(&self, request: Request, deadline: Instant) -> Result<Response, RequestError> {
        let (reply, response) = oneshot::channel();
        // A full queue means that the peer does not read. Waiting would only add load.
        if self
            .queue_sender
            .try_send(QueuedRequest {
                request,
                reply,
                expires: deadline,
            })
            .is_err()
        {
            return Err(RequestError::NotSent);
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            // The task ended or the deadline passed, so the request may have been sent.
            Ok(Err(_)) | Err(_) => Err(RequestError::Lost),
        }
    }
}

struct ChannelTask {
    identity: Arc<NodeIdentity>,
    peer: NodeId,
    addrs: Arc<Addresses>,
    purpose: Purpose,
    on_receive: Arc<dyn Fn() + Send + Sync>,
    queue: mpsc::Receiver<QueuedRequest>,
    state: watch::Sender<ConnectionState>,
    retry_now: Arc<Notify>,
    /// Address of the last connection.
    connected_to: Option<String>,
}

impl ChannelTask {
    async fn run(mut self) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut last_error = String::new();
        loop {
            let Some((addr, attempt)) = self.connect().await else {
                return;
            };
            match attempt {
                Ok(connection) => {
                    self.connected_to = Some(addr);
                    tracing::debug!(peer = %self.peer, purpose = self.purpose.as_str(), "connected");
                    backoff.reset();
                    last_error.clear();
                    self.state.send_replace(ConnectionState::Up);
                    let error = self.serve(connection).await;
                    tracing::debug!(peer = %self.peer, purpose = self.purpose.as_str(), %error, "disconnected");
                    self.state.send_replace(ConnectionState::Down {
                        since: Instant::now(),
                        refuses: false,
                        why: error.to_string(),
                        is_fault: false,
                    });
                    if matches!(error, ConnectionError::Closed) && self.queue.is_closed() {
                        return;
                    }
                }
                Err(error) => {
                    if let ConnectionError::Refused(Refusal::ClusterNotFormed) = error {
                        // The peer is running and will be ready soon.
                        backoff.reset();
                    }
                    let text = error.to_string();
                    // Log each error once, not at every attempt.
                    if text != last_error {
                        if error.is_fault() {
                            tracing::error!(peer = %self.peer, purpose = self.purpose.as_str(), error = %text, "handshake with peer failed; retrying");
                        } else {
                            tracing::debug!(peer = %self.peer, purpose = self.purpose.as_str(), error = %text, "failed to connect to peer; retrying");
                        }
                        last_error.clone_from(&text);
                    }
                    let (since, refused) = match &*self.state.borrow() {
                        ConnectionState::Down { since, refuses, .. } => (*since, *refuses),
                        ConnectionState::Up | ConnectionState::Refused(_) => (Instant::now(), false),
                    };
                    let refuses =
                        refused || error.is_closed_port() && self.connected_to.as_ref() == Some(&addr);
                    let is_fault = error.is_fault();
                    self.state.send_replace(match error {
                        ConnectionError::Refused(refusal) if self.identity.is_permanent(&refusal) => {
                            ConnectionState::Refused(refusal)
                        }
                        _ => ConnectionState::Down {
                            since,
                            refuses,
                            why: text,
                            is_fault,
                        },
                    });
                }
            }
            let pause = backoff.next_long_delay();
            let retry_now = self.retry_now.clone();
            let pause = async {
                tokio::select! {
                    () = sleep(pause) => {}
                    () = retry_now.notified() => {}
                }
            };
            if self.reject_while(pause).await.is_none() {
                return;
            }
        }
    }

    /// Tries to connect once, and returns the address. Returns `None` if all handles were dropped.
    async fn connect(&mut self) -> Option<(String, Result<Connection, ConnectionError>)> {
        let identity = self.identity.clone();
        let peer = self.peer;
        let purpose = self.purpose;
        let addrs = self.addrs.clone();
        self.reject_while(async move {
            let addr = addrs.current();
            let result = dial(&identity, peer, &addr, purpose).await;
            if result.is_err() {
                addrs.failed(&addr);
            }
            (addr, result)
        })
        .await
    }

    /// Runs `work` and rejects requests with `NotSent` until it is done.
    async fn reject_while<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return Some(done),
                queued = self.queue.recv() => match queued {
                    Some(queued) => { let _ = queued.reply.send(Err(RequestError::NotSent)); }
                    None => return None,
                },
            }
        }
    }

    /// Sends requests over `connection` until it breaks.
    async fn serve(&mut self, connection: Connection) -> ConnectionError {
        let Connection {
            mut reader, writer, ..
        } = connection;
        let (frames, outgoing) = mpsc::channel::<Bytes>(MAX_IN_FLIGHT + 1);
        let mut writing = tokio::spawn(write_frames(writer, outgoing));
        let mut in_flight: BTreeMap<u64, oneshot::Sender<Result<Response, RequestError>>> = BTreeMap::new();
        let mut next_id = 0_u64;
        let mut last_received = Instant::now();
        let mut ping = interval(PING_INTERVAL);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let error = loop {
            tokio::select! {
                queued = self.queue.recv(), if in_flight.len() < MAX_IN_FLIGHT => {
                    let Some(queued) = queued else { break ConnectionError::Closed };
                    if queued.reply.is_closed() || queued.expires <= Instant::now() {
                        let _ = queued.reply.send(Err(RequestError::NotSent));
                        continue;
                    }
                    next_id += 1;
                    let frame = encode(&(next_id, queued.request));
                    if frame.len() > self.purpose.max_frame() {
                        tracing::error!(bytes = frame.len(), purpose = self.purpose.as_str(), "request exceeds the maximum frame size; not sending it");
                        let _ = queued.reply.send(Err(RequestError::NotSent));
                        continue;
                    }
                    in_flight.insert(next_id, queued.reply);
                    // Never full: the queue has room for one frame per request in flight.
                    if frames.try_send(frame).is_err() {
                        break ConnectionError::Closed;
                    }
                }
                frame = reader.next() => {
                    let frame = match frame {
                        Some(Ok(frame)) => frame,
                        Some(Err(error)) => break error.into(),
                        None => break ConnectionError::Closed,
                    };
                    last_received = Instant::now();
                    (self.on_receive)();
                    match decode::<(u64, Response)>(&frame) {
                        // An unknown id belongs to a call that has already timed out.
                        Ok((id, response)) => if let Some(reply) = in_flight.remove(&id) {
                            let _ = reply.send(Ok(response));
                        },
                        Err(error) => break error.into(),
                    }
                }
                _ = ping.tick() => {
                    in_flight.retain(|_, reply| !reply.is_closed());
                    if in_flight.is_empty() {
                        last_received = Instant::now();
                    } else if last_received.elapsed() > SILENCE_TIMEOUT {
                        break ConnectionError::Silent;
                    } else {
                        next_id += 1;
                        let _ = frames.try_send(encode(&(next_id, Request::Ping)));
                    }
                }
                _ = &mut writing => break ConnectionError::Closed,
            }
        };
        writing.abort();
        for (_, reply) in in_flight {
            let _ = reply.send(Err(RequestError::Lost));
        }
        error
    }
}

/// Writes frames from a queue. Frames that are queued together share one flush. Returns when the connection
/// breaks or the queue is closed.
pub(crate) async fn write_frames<W>(mut writer: W, mut frames: mpsc::Receiver<Bytes>)
where
    W: futures::Sink<Bytes, Error = std::io::Error> + Unpin,
{
    let mut batch = Vec::with_capacity(MAX_WRITE_BATCH);
    while gather(&mut frames, &mut batch, MAX_WRITE_BATCH).await > 0 {
        let written = timeout(WRITE_TIMEOUT, async {
            for frame in batch.drain(..) {
                writer.feed(frame).await?;
            }
            writer.flush().await
        });
        match written.await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return,
        }
    }
}
