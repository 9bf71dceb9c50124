//! HTTP client that keeps one connection to the program, over TCP or over a WebSocket.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use bytes::{Bytes, BytesMut};
use futures_util::{SinkExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;

use super::program::UPGRADE;
use crate::http::Head;

/// Size of the receive buffer. Large, so that the client itself needs little CPU.
const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Client {
    connection: Connection,
    /// Headers of all requests, with their line endings.
    headers: String,
}

enum Connection {
    Tcp { stream: TcpStream, buffer: BytesMut },
    WebSocket(Box<WebSocketStream<TcpStream>>),
}

impl Client {
    /// Connects to a server or proxy.
    pub(super) async fn open(address: SocketAddr, headers: String) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            connection: Connection::Tcp {
                stream,
                buffer: BytesMut::new(),
            },
            headers,
        })
    }

    /// Connects to the port of a session through a node.
    pub(super) async fn open_websocket(address: SocketAddr, path: &str, token: &str) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut request = format!("ws://{address}{path}").into_client_request()?;
        let headers = request.headers_mut();
        headers.insert("authorization", format!("Bearer {token}").parse()?);
        let (socket, _) = tokio_tungstenite::client_async(request, stream).await?;
        Ok(Self {
            connection: Connection::WebSocket(Box::new(socket)),
            headers: "host: localhost\r\n".to_owned(),
        })
    }

    /// Requests a response of this size and discards it.
    pub(super) async fn get(&mut self, bytes: usize) -> anyhow::Result<()> {
        self.request(bytes, "", 200).await
    }

    /// Turns the connection into a stream, on which the program sends this number of bytes.
    pub(super) async fn upgrade(&mut self, bytes: usize) -> anyhow::Result<()> {
        self.request(bytes, UPGRADE, 101).await
    }

    async fn request(&mut self, bytes: usize, headers: &str, status: u16) -> anyhow::Result<()> {
        let request = format!("GET /{bytes} HTTP/1.1\r\n{}{headers}\r\n", self.headers);
        match &mut self.connection {
            Connection::Tcp { stream, .. } => stream.write_all(request.as_bytes()).await?,
            Connection::WebSocket(socket) => socket.send(Message::binary(request)).await?,
        }
        let mut response = Vec::new();
        let head = loop {
            response.extend_from_slice(&self.receive().await?);
            if let Some(head) = Head::parse(&response)? {
                break head;
            }
        };
        ensure!(head.status == status, "unexpected response: {head:?}");
        let mut received = response.len() - head.bytes;
        while received < bytes {
            received += self.receive().await?.len();
        }
        Ok(())
    }

    async fn receive(&mut self) -> anyhow::Result<Bytes> {
        match &mut self.connection {
            Connection::Tcp { stream, buffer } => {
                buffer.reserve(BUFFER_BYTES);
                let size = stream.read_buf(buffer).await?;
                ensure!(size > 0, "the connection was closed");
                Ok(buffer.split().freeze())
            }
            Connection::WebSocket(socket) => loop {
                let message = socket.next().await.context("the WebSocket was closed")??;
                if let Message::Binary(bytes) = message {
                    return Ok(bytes);
                }
            },
        }
    }
}
