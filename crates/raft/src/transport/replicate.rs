//! Log replication: pipelined requests in order over a separate connection.
//!
//! openraft opens a replication stream, sends requests and expects the responses in the same order. Each
//! stream has a session number. It distinguishes the responses of an abandoned stream from those of the next
//! one, so that both can use the same connection.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{SinkExt, Stream, StreamExt};
use openraft::base::BoxStream;
use openraft::error::Unreachable;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use regent_types::NodeId;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::channel::write_frames;
use super::connection::{Connection, ConnectionError};
use super::handshake::dial;
use super::peers::Peer;
use super::wire::{LogAck, LogFrame, Purpose, decode, encode};
use crate::config::TypeConfig;
use crate::machine::Raft;
use crate::membership::identity::NodeIdentity;

type RpcError = openraft::error::RPCError<TypeConfig>;
type RpcResult = Result<AppendResult<TypeConfig>, RpcError>;

/// Returns the error that makes openraft apply its backoff.
pub(crate) fn unreachable(why: impl ToString) -> RpcError {
    RpcError::Unreachable(Unreachable::from_string(why))
}

/// Maximum requests in flight. Enough to keep the connection busy while the follower syncs. Their responses
/// fit into the socket buffer, so neither side can block the other.
const MAX_IN_FLIGHT: usize = 32;

/// Leader side of replication to one follower.
pub(crate) struct ReplicationClient {
    identity: Arc<NodeIdentity>,
    target: NodeId,
    peer: Arc<Peer>,
    timeout: Duration,
    /// Cancelled when the node stops. openraft keeps the log open until all requests in flight have ended, which a frozen
    /// follower would delay until their timeout.
    stop: CancellationToken,
    /// Idle connection, kept for the next stream.
    idle: Arc<Mutex<Option<Connection>>>,
    session: u64,
    /// Highest index that the follower has acknowledged to this leader.
    acknowledged: AtomicU64,
}

impl ReplicationClient {
    pub(crate) fn new(
        identity: Arc<NodeIdentity>,
        target: NodeId,
        peer: Arc<Peer>,
        timeout: Duration,
        stop: CancellationToken,
    ) -> Self {
        Self {
            identity,
            target,
            peer,
            timeout,
            stop,
            idle: Arc::default(),
            session: 0,
            acknowledged: AtomicU64::new(0),
        }
    }

    /// Sends the requests in `input` and returns a stream of their responses.
    pub(crate) async fn stream<S>(&mut self, input: S) -> BoxStream<'_, RpcResult>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let connection = self.idle.lock().await.take();
        self.session += 1;
        let session = ReplicationSession {
            identity: self.identity.clone(),
            target: self.target,
            peer: self.peer.clone(),
            number: self.session,
            connection,
            input,
            input_done: false,
            sent: VecDeque::new(),
            timeout: self.timeout,
        };
        let idle = self.idle.clone();
        let stop = &self.stop;
        let acknowledged = &self.acknowledged;
        Box::pin(futures::stream::unfold(Some(session), move |session| {
            let idle = idle.clone();
            async move {
                let mut session = session?;
                let Some(response) = stop.run_until_cancelled(session.next()).await else {
                    return Some((Err(unreachable("this node is stopping")), None));
                };
                match response {
                    // The connection may be in the middle of a frame, so drop it with the session.
                    Some(Err(error)) => Some((Err(unreachable(error)), None)),
                    Some(Ok(Ok(matched))) => {
                        acknowledged.fetch_max(matched.map_or(0, |last| last.index), Ordering::Relaxed);
                        Some((Ok(Ok(matched)), Some(session)))
                    }
                    // openraft asserts that this never happens. The follower stops at its next heartbeat.
                    Some(Ok(Err(AppendError::Conflict { log_id, .. })))
                        if (1..=acknowledged.load(Ordering::Relaxed)).contains(&log_id.index) =>
                    {
                        Some((
                            Err(unreachable("the follower has lost acknowledged entries")),
                            None,
                        ))
                    }
                    Some(Ok(refused)) => {
                        *idle.lock().await = session.connection;
                        Some((Ok(refused), None))
                    }
                    None => {
                        *idle.lock().await = session.connection;
                        None
                    }
                }
            }
        }))
    }
}

struct ReplicationSession<S> {
    identity: Arc<NodeIdentity>,
    target: NodeId,
    peer: Arc<Peer>,
    number: u64,
    /// Opened with the first request. A stream may stay without any.
    connection: Option<Connection>,
    input: S,
    input_done: bool,
    /// Send time of each unanswered request.
    sent: VecDeque<Instant>,
    timeout: Duration,
}

impl<S> ReplicationSession<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// Returns the next response, or `None` once all requests are answered and no more will follow.
    async fn next(&mut self) -> Option<Result<AppendResult<TypeConfig>, ConnectionError>> {
        loop {
            if self.input_done && self.sent.is_empty() {
                return None;
            }
            let expires = self
                .sent
                .front()
                .map_or_else(Instant::now, |oldest| *oldest + self.timeout);
            let Some(connection) = &mut self.connection else {
                let Some(request) = self.input.next().await else {
                    self.input_done = true;
                    continue;
                };
                if let Err(error) = self.connect_and_send(request).await {
                    return Some(Err(error));
                }
                continue;
            };
            tokio::select! {
                biased;
                frame = connection.reader.next() => {
                    let frame = match frame {
                        Some(Ok(frame)) => frame,
                        Some(Err(error)) => return Some(Err(error.into())),
                        None => return Some(Err(ConnectionError::Closed)),
                    };
                    let ack: LogAck = match decode(&frame) {
                        Ok(ack) => ack,
                        Err(error) => return Some(Err(error.into())),
                    };
                    if ack.session != self.number {
                        continue;
                    }
                    self.sent.pop_front();
                    return Some(Ok(ack.response.into()));
                }
                request = self.input.next(), if !self.input_done && self.sent.len() < MAX_IN_FLIGHT => {
                    let Some(request) = request else {
                        self.input_done = true;
                        continue;
                    };
                    if let Err(error) = self.connect_and_send(request).await {
                        return Some(Err(error));
                    }
                }
                () = sleep_until(expires), if !self.sent.is_empty() => return Some(Err(ConnectionError::Silent)),
            }
        }
    }

    async fn connect_and_send(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), ConnectionError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(match self.peer.take_spare().await {
                Some(spare) => spare,
                None => {
                    dial(
                        &self.identity,
                        self.target,
                        &self.peer.addrs.current(),
                        Purpose::Log,
                    )
                    .await?
                }
            }),
        };
        let frame = encode(&LogFrame {
            session: self.number,
            request: request.into(),
        });
        timeout(self.timeout, connection.writer.send(frame))
            .await
            .map_err(|_| ConnectionError::Silent)??;
        self.sent.push_back(Instant::now());
        Ok(())
    }
}

/// Follower side: passes requests to openraft and sends its responses, both in order.
pub(crate) async fn serve(
    connection: Connection,
    raft: Raft,
    on_receive: impl Fn() + Send,
) -> ConnectionError {
    let Connection {
        mut reader, writer, ..
    } = connection;
    let (acks, outgoing) = mpsc::channel(MAX_IN_FLIGHT);
    let mut writing = tokio::spawn(write_frames(writer, outgoing));
    let mut current: Option<(u64, mpsc::Sender<AppendEntriesRequest<TypeConfig>>)> = None;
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
        on_receive();
        let LogFrame { session, request } = match decode(&frame) {
            Ok(frame) => frame,
            Err(error) => break error.into(),
        };
        if current.as_ref().is_none_or(|(number, _)| *number != session) {
            let (feed, requests) = mpsc::channel(MAX_IN_FLIGHT);
            let answers = raft.stream_append(receive(requests));
            let acks = acks.clone();
            tokio::spawn(async move {
                futures::pin_mut!(answers);
                // Ends after the first rejection or when openraft stops. The leader then opens a new stream
                // or closes the connection.
                while let Some(Ok(result)) = answers.next().await {
                    let response = result.into();
                    if acks.send(encode(&LogAck { session, response })).await.is_err() {
                        return;
                    }
                }
            });
            current = Some((session, feed));
        }
        if let Some((_, feed)) = &current {
            // Fails after a rejection. openraft expects no response for the remaining requests of that
            // stream.
            let _ = feed.send(request.into()).await;
        }
    };
    writing.abort();
    error
}

fn receive<T: Send + 'static>(queue: mpsc::Receiver<T>) -> impl Stream<Item = T> + Send + 'static {
    futures::stream::unfold(queue, |mut queue| async move {
        queue.recv().await.map(|item| (item, queue))
    })
}
