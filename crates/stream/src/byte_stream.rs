//! A WebSocket as a byte stream.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use regent_types::stream::{END, StreamReply};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};
use tokio_util::io::poll_read_buf;

use crate::CHUNK_BYTES;
use crate::frame::{self, Frame, Payload, Violation};

/// Interval of heartbeats while a stream is read. Load balancers close connections that are idle for a minute.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(25);
/// Buffer for headers and for bytes that arrive together with them. The rest of a frame needs no buffer.
const HEADER_BUFFER_BYTES: usize = 2 << 10;
/// Size of unsent pongs from which further pings get no answer.
const MAX_PONG_BYTES: usize = 2 << 10;
/// Maximum size of the reason in a close frame.
const MAX_REASON_BYTES: usize = 123;

/// A byte stream in the binary messages of a WebSocket.
///
/// [`AsyncWrite::poll_shutdown`] ends one direction with the message [`END`]. The other direction stays open until the
/// other side ends it or closes the WebSocket. A read after the end waits until the other side closes the connection, and
/// fails then.
///
/// Heartbeats are pongs, which need no answer: the other side may not read for hours, and an answer after the end of the
/// stream would reset the connection while its last bytes are on their way. TCP detects unreachable hosts.
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct ByteStream<S> {
    io: S,
    role: Role,
    /// Received bytes that were not read yet.
    received: BytesMut,
    /// Rest of the current frame.
    payload: Payload,
    /// Whether further fragments of a message must follow.
    is_in_message: bool,
    /// Data frame that was not sent completely. Control frames follow it.
    data: BytesMut,
    control: BytesMut,
    is_read_ended: bool,
    is_write_ended: bool,
    is_closed: bool,
    heartbeats: Interval,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ByteStream<S> {
    /// Wraps the server side of a connection after its upgrade to a WebSocket.
    pub fn server(io: S) -> Self {
        Self::new(io, Role::Server, BytesMut::new())
    }

    /// Wraps the client side of a connection after its upgrade to a WebSocket. `received` are the bytes that were received
    /// after the response.
    pub fn client(io: S, received: BytesMut) -> Self {
        Self::new(io, Role::Client, received)
    }

    fn new(io: S, role: Role, received: BytesMut) -> Self {
        let mut heartbeats = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            io,
            role,
            received,
            payload: Payload::default(),
            is_in_message: false,
            data: BytesMut::new(),
            control: BytesMut::new(),
            is_read_ended: false,
            is_write_ended: false,
            is_closed: false,
            heartbeats,
        }
    }

    /// Receives the agent's reply, the first message of its stream.
    pub async fn receive_reply(&mut self) -> io::Result<StreamReply> {
        match poll_fn(|cx| self.poll_frame(cx)).await? {
            Frame::Text(text) => serde_json::from_slice(&text).map_err(io::Error::other),
            _ => Err(invalid("the agent closed the stream without a reply")),
        }
    }

    /// Sends the agent's reply.
    pub async fn send_reply(&mut self, reply: &StreamReply) -> io::Result<()> {
        let text = serde_json::to_vec(reply).map_err(io::Error::other)?;
        frame::append(&mut self.data, OpCode::Data(Data::Text), &text, self.role);
        self.flush().await
    }

    /// Closes the WebSocket in both directions.
    pub async fn close(&mut self) -> io::Result<()> {
        self.end_with_close(CloseCode::Normal, "");
        self.flush().await
    }

    /// Closes the WebSocket with an error. The reads of the other side fail with the start of `reason`.
    pub async fn abort(&mut self, reason: &str) -> io::Result<()> {
        self.end_with_close(CloseCode::Error, reason);
        self.flush().await
    }

    /// Ends the connection after its close frame, and discards input until the other side has closed it too. Unread input
    /// would reset the connection, and the other side could miss the last frames.
    pub async fn linger(mut self) -> io::Result<()> {
        self.io.shutdown().await?;
        tokio::io::copy(&mut self.io, &mut tokio::io::sink()).await?;
        Ok(())
    }

    pub(crate) fn is_read_ended(&self) -> bool {
        self.is_read_ended
    }

    /// Sends a heartbeat without waiting, also after the end of this direction. Fails if the connection is closed.
    pub(crate) fn send_heartbeat(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.control.is_empty() && !self.is_closed {
            frame::append(&mut self.control, OpCode::Control(Control::Pong), &[], self.role);
        }
        let _ = self.poll_send(cx)?;
        Ok(())
    }

    /// Ends both directions, unless they are closed already. The next write or flush sends the close frame.
    fn end_with_close(&mut self, code: CloseCode, reason: &str) {
        if std::mem::replace(&mut self.is_closed, true) {
            return;
        }
        self.is_write_ended = true;
        let reason = &reason.as_bytes()[..reason.floor_char_boundary(MAX_REASON_BYTES)];
        let content = [&u16::from(code).to_be_bytes(), reason].concat();
        let close = OpCode::Control(Control::Close);
        frame::append(&mut self.control, close, &content, self.role);
    }

    /// Closes the WebSocket because the other side broke a rule, and returns the error for the reader.
    fn fail(&mut self, cx: &mut Context<'_>, Violation(code, reason): Violation) -> io::Error {
        self.end_with_close(code, reason);
        let _ = self.send_control(cx);
        invalid(reason)
    }

    /// Waits for bytes of the stream. Returns false at its end.
    fn poll_payload(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.payload.size() == 0 {
            if self.is_closed {
                let _ = ready!(self.poll_send(cx)); // answers the close frame
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
            match ready!(self.poll_frame(cx))? {
                Frame::Binary(payload) if !self.is_read_ended => self.payload = payload,
                Frame::Text(text) if text == END => {
                    self.is_read_ended = true;
                    return Poll::Ready(Ok(false));
                }
                Frame::Binary(_) => {
                    let late = Violation::protocol("received a message after the end");
                    return Poll::Ready(Err(self.fail(cx, late)));
                }
                Frame::Text(_) => return Poll::Ready(Err(self.fail(cx, Violation::TEXT))),
                Frame::Ping(content) => self.send_pong(cx, &content)?,
                Frame::Pong => {}
                Frame::Close(code, reason) => {
                    self.end_with_close(CloseCode::Normal, "");
                    if !matches!(code, CloseCode::Normal | CloseCode::Away) {
                        let reason = match &*reason {
                            "" => format!("closed with code {code}"),
                            _ => reason,
                        };
                        return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
                    }
                    if !std::mem::replace(&mut self.is_read_ended, true) {
                        return Poll::Ready(Ok(false));
                    }
                }
            }
        }
        Poll::Ready(Ok(true))
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Frame>> {
        loop {
            match Frame::parse(&mut self.received, self.role, &mut self.is_in_message) {
                Ok(Some(frame)) => return Poll::Ready(Ok(frame)),
                Ok(None) => {}
                Err(violation) => return Poll::Ready(Err(self.fail(cx, violation))),
            }
            self.received.reserve(HEADER_BUFFER_BYTES);
            let read = poll_read_buf(Pin::new(&mut self.io), cx, &mut self.received);
            ready!(self.check_read(cx, read))?;
        }
    }

    /// Checks the result of a read. Sends heartbeats while there is nothing to read.
    fn check_read(&mut self, cx: &mut Context<'_>, read: Poll<io::Result<usize>>) -> Poll<io::Result<()>> {
        match read? {
            Poll::Ready(0) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Ready(_) => Poll::Ready(Ok(())),
            Poll::Pending => {
                while self.heartbeats.poll_tick(cx).is_ready() {
                    self.send_pong(cx, &[])?;
                }
                Poll::Pending
            }
        }
    }

    /// Sends a pong, unless too many wait already or this side has ended its direction.
    fn send_pong(&mut self, cx: &mut Context<'_>, content: &[u8]) -> io::Result<()> {
        if self.control.len() < MAX_PONG_BYTES && !self.is_write_ended {
            frame::append(
                &mut self.control,
                OpCode::Control(Control::Pong),
                content,
                self.role,
            );
        }
        self.send_control(cx)
    }

    /// Starts to send control frames on behalf of the reader.
    fn send_control(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        // Otherwise the task that writes sends them, and only that task may wait for the connection.
        if self.data.is_empty() {
            let _ = self.poll_send(cx)?;
        }
        Ok(())
    }

    /// Sends the remaining frames.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        for frames in [&mut self.data, &mut self.control] {
            while !frames.is_empty() {
                let sent = ready!(Pin::new(&mut self.io).poll_write(cx, frames))?;
                if sent == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                frames.advance(sent);
            }
            // An idle stream needs no buffer.
            *frames = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ByteStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !ready!(self.poll_payload(cx))? {
            return Poll::Ready(Ok(()));
        }
        let start = buf.filled().len();
        // Bytes that arrived together with the header.
        let size = self.payload.size().min(self.received.len()).min(buf.remaining());
        buf.put_slice(&self.received[..size]);
        self.received.advance(size);
        // The rest needs no other buffer than the reader's.
        let left = self.payload.size() - size;
        if left > 0 && buf.remaining() > 0 {
            let before = buf.filled().len();
            let read = Pin::new(&mut (&mut self.io).take(left as u64)).poll_read(cx, buf);
            let read = read.map_ok(|()| buf.filled().len() - before);
            // An error will appear again in the next read.
            if size == 0 {
                ready!(self.check_read(cx, read))?;
            }
        }
        self.payload.receive(&mut buf.filled_mut()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ByteStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        if self.is_write_ended {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let size = buf.len().min(CHUNK_BYTES);
        let role = self.role;
        frame::append(&mut self.data, OpCode::Data(Data::Binary), &buf[..size], role);
        // The next write or flush sends the rest.
        let _ = self.poll_send(cx)?;
        Poll::Ready(Ok(size))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_write_ended {
            ready!(self.poll_send(cx))?;
            self.is_write_ended = true;
            let role = self.role;
            frame::append(&mut self.data, OpCode::Data(Data::Text), END.as_bytes(), role);
        }
        self.poll_flush(cx)
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::{SinkExt as _, StreamExt as _};
    use tokio::io::{DuplexStream, duplex};
    use tokio::time::timeout;
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::Message;
    use tokio_tungstenite::tungstenite::protocol::CloseFrame;

    use super::*;

    fn pair() -> (ByteStream<DuplexStream>, ByteStream<DuplexStream>) {
        let (client, server) = duplex(1 << 10);
        (
            ByteStream::client(client, BytesMut::new()),
            ByteStream::server(server),
        )
    }

    /// Returns a node's side, and a WebSocket of another implementation.
    async fn with_other_client() -> (ByteStream<DuplexStream>, WebSocketStream<DuplexStream>) {
        let (client, server) = duplex(1 << 10);
        let client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
        (ByteStream::server(server), client)
    }

    #[tokio::test]
    async fn one_direction_ends_while_the_other_continues() {
        let (mut client, mut server) = pair();
        let question: Vec<u8> = (0..300_000).map(|n: u32| n.to_le_bytes()[0]).collect();
        let send = async {
            client.write_all(&question).await.unwrap();
            client.shutdown().await.unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.unwrap();
            answer
        };
        let serve = async {
            let mut received = Vec::new();
            server.read_to_end(&mut received).await.unwrap();
            server.write_all(b"answer").await.unwrap();
            server.shutdown().await.unwrap();
            received
        };
        let (answer, received) = tokio::join!(send, serve);
        assert_eq!(answer, b"answer");
        assert!(received == question);
    }

    /// Browsers pause downloads for as long as their users like. The stream used to end after 80 s.
    #[tokio::test(start_paused = true)]
    async fn stream_survives_a_reader_that_pauses() {
        let (mut client, mut server) = pair();
        let mut byte = [0];
        let paused = timeout(Duration::from_hours(1), client.read(&mut byte)).await;
        assert!(paused.is_err(), "{paused:?}");
        server.write_all(b"a").await.unwrap();
        assert_eq!(client.read(&mut byte).await.unwrap(), 1);
    }

    /// A byte after the end would reset the connection if the other side has closed it, and its last bytes would be lost.
    #[tokio::test(start_paused = true)]
    async fn nothing_follows_the_end_of_a_direction() {
        let (near, mut far) = duplex(1 << 10);
        let mut stream = ByteStream::server(near);
        stream.shutdown().await.unwrap();
        let idle = timeout(Duration::from_hours(1), stream.read(&mut [0])).await;
        assert!(idle.is_err(), "{idle:?}");
        drop(stream);
        let mut sent = Vec::new();
        far.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent, b"\x81\x03end");
    }

    #[tokio::test(start_paused = true)]
    async fn writer_waits_for_a_slow_reader() {
        let (mut client, _server) = pair();
        let mut written = 0;
        let write = async {
            loop {
                written += client.write(&[0; 1_000]).await.unwrap();
            }
        };
        let blocked = timeout(Duration::from_secs(1), write).await;
        assert!(blocked.is_err() && written <= CHUNK_BYTES, "{written}");
    }

    #[tokio::test]
    async fn messages_of_any_size_are_read_in_small_pieces() {
        let (mut server, mut client) = with_other_client().await;
        let sent: Vec<u8> = (0..1_000_003).map(|n: u32| n.to_le_bytes()[0]).collect();
        let send = async {
            client.send(Message::binary(sent.clone())).await.unwrap();
            client.send(Message::binary(b"".as_slice())).await.unwrap();
            client.send(Message::binary(b"end".as_slice())).await.unwrap();
            client.send(Message::text(END)).await.unwrap();
        };
        let mut received = Vec::new();
        let receive = async {
            let mut piece = [0; 1_001];
            loop {
                match server.read(&mut piece).await.unwrap() {
                    0 => break,
                    size => received.extend_from_slice(&piece[..size]),
                }
                assert!(server.received.capacity() <= 2 * HEADER_BUFFER_BYTES);
            }
        };
        tokio::join!(send, receive);
        assert!(received == [&sent, &b"end"[..]].concat());
    }

    #[tokio::test]
    async fn other_clients_see_bytes_and_answers_to_pings_and_close() {
        let (mut server, mut client) = with_other_client().await;
        let serve = async {
            server.write_all(b"bytes").await.unwrap();
            let mut received = String::new();
            server.read_to_string(&mut received).await.unwrap();
            server.flush().await.unwrap();
            received
        };
        let talk = async {
            client.send(Message::Ping("a".into())).await.unwrap();
            client.send(Message::binary(b"hello".as_slice())).await.unwrap();
            let mut seen = vec![client.next().await.unwrap().unwrap()];
            seen.push(client.next().await.unwrap().unwrap());
            client.close(None).await.unwrap();
            seen.push(client.next().await.unwrap().unwrap());
            seen
        };
        let (received, seen) = tokio::join!(serve, talk);
        assert_eq!(received, "hello");
        let expected = [
            Message::binary(b"bytes".as_slice()),
            Message::Pong("a".into()),
            Message::Close(Some(CloseFrame {
                code: CloseCode::Normal,
                reason: "".into(),
            })),
        ];
        assert_eq!(seen, expected);
        assert!(server.write_all(b"late").await.is_err());
    }

    #[tokio::test]
    async fn abort_fails_the_reader_with_its_reason() {
        let (mut client, mut server) = pair();
        server.abort(&"ä".repeat(100)).await.unwrap();
        let error = client.read_u8().await.unwrap_err();
        assert_eq!(error.to_string(), "ä".repeat(61));
    }

    /// Every ping is answered in order, also between fragments and while the writer is blocked.
    #[tokio::test]
    async fn pings_between_fragments_are_answered() {
        let (near, mut far) = duplex(1 << 10);
        let mut stream = ByteStream::server(near);
        stream.write_all(&[0; 2_000]).await.unwrap();
        let frames = [
            (0x02, "a"),
            (0x89, "1"),
            (0x00, "b"),
            (0x89, "2"),
            (0x80, "c"),
            (0x81, END),
        ];
        for (first, content) in frames {
            let size = 0x80 | u8::try_from(content.len()).unwrap();
            let frame = [&[first, size, 0, 0, 0, 0], content.as_bytes()].concat();
            far.write_all(&frame).await.unwrap();
        }
        let mut received = String::new();
        stream.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "abc");
        let mut sent = [0; 2_010];
        tokio::try_join!(stream.flush(), far.read_exact(&mut sent)).unwrap();
        assert_eq!(sent[2_004..], *b"\x8a\x011\x8a\x012");
    }

    #[tokio::test]
    async fn lost_connection_is_no_regular_end() {
        let (mut client, server) = pair();
        drop(server);
        let error = client.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }
}
