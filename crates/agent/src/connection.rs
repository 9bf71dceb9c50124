//! One WebSocket connection to a node, with one task for reading and one for writing.
//!
//! Converts messages to frames and back, without any decisions. Invariants: each frame is one text message;
//! both queues are bounded; [`ConnectionEvent::Closed`] is always the last event; both tasks end with the
//! connection.

use std::time::Duration;

use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use regent_client::{Client, WebSocket, WebSocketError};
use regent_types::frame::{AgentFrame, CLOSE_SUPERSEDED, MAX_FRAME, PROTOCOL, ServerFrame};
use regent_types::{AgentId, ClusterId, ReplicaName, Time};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

use crate::clock::unix_ms;

/// Capacity of the send queue. A node that lets it fill up counts as unreachable.
const SEND_QUEUE_CAPACITY: usize = 1024;
/// Capacity of the receive queue. The socket is not read while it is full.
const RECEIVE_QUEUE_CAPACITY: usize = 256;
/// Timeout of writing one message.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of closing the connection, including queued messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Address of a node, with the identity of the agent.
#[derive(Clone)]
pub(crate) struct NodeAddress {
    /// URL of the node, `http://HOST:PORT` or `https://HOST:PORT`.
    pub(crate) server: String,
    /// Client with the agent's token. The connection uses its proxy and certificates.
    pub(crate) client: Client,
    pub(crate) agent: AgentId,
    pub(crate) replica: Option<ReplicaName>,
    /// Cluster that has welcomed the agent before.
    pub(crate) cluster: Option<ClusterId>,
    /// Runtime id, once this process has led the agent.
    pub(crate) led: Option<String>,
}

/// Event of a connection.
#[derive(Debug)]
pub(crate) enum ConnectionEvent {
    Frame(ServerFrame),
    /// Ping, pong, or a frame that this version does not know.
    Traffic,
    /// The connection is closed. No event follows.
    Closed {
        /// True if a newer connection of this agent replaced this one.
        superseded: bool,
        /// Reason for the log.
        reason: String,
    },
}

/// Message to write.
#[derive(Debug)]
enum OutgoingMessage {
    Frame(Box<AgentFrame>),
    Ping,
    Close,
}

/// An established connection. Dropping it closes the socket without a closing handshake.
#[derive(Debug)]
pub(crate) struct Connection {
    outgoing: mpsc::Sender<OutgoingMessage>,
    incoming: mpsc::Receiver<ConnectionEvent>,
    reader: JoinHandle<()>,
    writer: JoinHandle<()>,
}

impl Connection {
    /// Connects to a node.
    pub(crate) async fn dial(address: &NodeAddress) -> Result<Self, WebSocketError> {
        // Agent ids and replica names contain no characters that need encoding.
        let replica = match &address.replica {
            Some(name) => format!("&replica={name}"),
            None => String::new(),
        };
        let cluster = address
            .cluster
            .as_ref()
            .map_or_default(|id| format!("&cluster={id}"));
        let led = address.led.as_ref().map_or_else(String::new, |id| {
            id.bytes()
                .fold("&led=".to_owned(), |text, byte| format!("{text}%{byte:02x}"))
        });
        let path = format!(
            "/api/v1/agents/connect?agent_id={}{replica}{cluster}{led}&protocol={PROTOCOL}",
            address.agent
        );
        let config = WebSocketConfig::default()
            .max_message_size(Some(MAX_FRAME))
            .max_frame_size(Some(MAX_FRAME))
            .read_buffer_size(16 << 10)
            .write_buffer_size(0);
        let socket = address
            .client
            .open_websocket(&address.server, &path, config)
            .await?;
        Ok(Self::start(socket))
    }

    fn start(socket: WebSocket) -> Self {
        let (sink, stream) = socket.split();
        let (outgoing, to_write) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let (read, incoming) = mpsc::channel(RECEIVE_QUEUE_CAPACITY);
        Self {
            outgoing,
            incoming,
            reader: tokio::spawn(read_all(stream, read)),
            writer: tokio::spawn(write_all(sink, to_write)),
        }
    }

    /// Returns the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> ConnectionEvent {
        self.incoming.recv().await.unwrap_or(ConnectionEvent::Closed {
            superseded: false,
            reason: "the connection is closed".to_owned(),
        })
    }

    /// Queues a frame. Returns `false` if the queue is full or closed; the connection must then be dropped.
    #[must_use]
    pub(crate) fn send(&self, frame: Box<AgentFrame>) -> bool {
        self.outgoing.try_send(OutgoingMessage::Frame(frame)).is_ok()
    }

    /// Queues a ping. Returns `false` like [`Connection::send`].
    #[must_use]
    pub(crate) fn ping(&self) -> bool {
        self.outgoing.try_send(OutgoingMessage::Ping).is_ok()
    }

    /// Writes all queued messages and closes the connection, within [`CLOSE_TIMEOUT`].
    pub(crate) async fn close(mut self) {
        let close = async {
            if self.outgoing.send(OutgoingMessage::Close).await.is_ok() {
                // The reader ends once the node has answered the close message.
                while !matches!(self.next().await, ConnectionEvent::Closed { .. }) {}
            }
        };
        // If the node does not answer, dropping the connection closes the TCP socket.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.abort();
        self.writer.abort();
    }
}

async fn read_all(mut stream: SplitStream<WebSocket>, read: mpsc::Sender<ConnectionEvent>) {
    loop {
        let incoming = match stream.next().await {
            Some(Ok(message)) => match parse_message(message) {
                Some(incoming) => incoming,
                None => continue,
            },
            Some(Err(error)) => closed(error.to_string()),
            None => closed("the node closed the connection".to_owned()),
        };
        let over = matches!(incoming, ConnectionEvent::Closed { .. });
        if read.send(incoming).await.is_err() || over {
            return;
        }
    }
}

fn parse_message(message: Message) -> Option<ConnectionEvent> {
    match message {
        Message::Text(text) => match ServerFrame::parse(&text) {
            Ok(Some(frame)) => Some(ConnectionEvent::Frame(frame)),
            Ok(None) => {
                tracing::debug!("ignored frame of an unknown type");
                Some(ConnectionEvent::Traffic)
            }
            Err(error) => {
                tracing::warn!(%error, "ignored malformed frame");
                Some(ConnectionEvent::Traffic)
            }
        },
        // tungstenite answers pings itself.
        Message::Ping(_) | Message::Pong(_) | Message::Binary(_) => Some(ConnectionEvent::Traffic),
        Message::Close(Some(frame)) => Some(ConnectionEvent::Closed {
            superseded: u16::from(frame.code) == CLOSE_SUPERSEDED,
            reason: format!(
                "the node closed the connection with {}: {}",
                frame.code, frame.reason
            ),
        }),
        Message::Close(None) => Some(closed("the node closed the connection".to_owned())),
        // Occurs only when writing.
        Message::Frame(_) => None,
    }
}

fn closed(reason: String) -> ConnectionEvent {
    ConnectionEvent::Closed {
        superseded: false,
        reason,
    }
}

/// Writes queued messages until the first error. The reader detects the closed socket, or the controller its
/// silence.
async fn write_all(mut sink: SplitSink<WebSocket, Message>, mut to_write: mpsc::Receiver<OutgoingMessage>) {
    while let Some(outgoing) = to_write.recv().await {
        let last = matches!(outgoing, OutgoingMessage::Close);
        let message = match outgoing {
            OutgoingMessage::Frame(frame) => Message::text(frame.to_text(Time(unix_ms()))),
            OutgoingMessage::Ping => Message::Ping(tungstenite::Bytes::new()),
            OutgoingMessage::Close => Message::Close(Some(CloseFrame {
                code: CloseCode::Normal,
                reason: "agent is shutting down".into(),
            })),
        };
        match tokio::time::timeout(WRITE_TIMEOUT, sink.send(message)).await {
            Ok(Ok(())) if !last => {}
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::debug!(%error, "failed to write to node; closing");
                return;
            }
            Err(_) => {
                tracing::debug!("timed out writing to node; closing");
                return;
            }
        }
    }
}
