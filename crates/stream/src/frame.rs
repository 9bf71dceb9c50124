//! Frames of the WebSocket protocol (RFC 6455, section 5).
//!
//! tungstenite reads and writes their headers. Its own connections hold complete messages in memory, and keep the buffers
//! when they are idle.

use std::io::Cursor;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

/// Maximum size of a text message.
const MAX_TEXT_BYTES: u64 = 16 << 10;
/// Maximum size of the payload of a control frame.
const MAX_CONTROL_BYTES: u64 = 125;
/// Maximum size of a header.
const MAX_HEADER_BYTES: usize = 14;

/// A received frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// Header of a frame that contains bytes of the stream. They follow.
    Binary(Payload),
    Text(Bytes),
    Ping(Bytes),
    Pong,
    /// Status code and reason.
    Close(CloseCode, String),
}

/// A frame that ends the connection, with the status code and reason for its sender.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Violation(pub(crate) CloseCode, pub(crate) &'static str);

impl Violation {
    pub(crate) const TEXT: Self = Self(
        CloseCode::Unsupported,
        "received a text message; streams consist of binary messages",
    );

    pub(crate) const fn protocol(reason: &'static str) -> Self {
        Self(CloseCode::Protocol, reason)
    }
}

/// Bytes of a frame that were not received yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Payload {
    left: u64,
    mask: [u8; 4],
}

impl Frame {
    /// Takes the next frame from received bytes. Returns `None` if it is incomplete. `is_in_message` tracks whether a
    /// fragmented message has started.
    pub(crate) fn parse(
        received: &mut BytesMut,
        role: Role,
        is_in_message: &mut bool,
    ) -> Result<Option<Self>, Violation> {
        const UNKNOWN: Violation = Violation::protocol("received a frame of an unknown kind");
        let mut cursor = Cursor::new(&received[..]);
        let Some((header, size)) = FrameHeader::parse(&mut cursor).map_err(|_| UNKNOWN)? else {
            return Ok(None);
        };
        let header_size = usize::try_from(cursor.position()).expect("a header has a few bytes");
        check(&header, size, role, *is_in_message).map_err(Violation::protocol)?;
        let mut payload = Payload {
            left: size,
            mask: header.mask.unwrap_or_default(),
        };
        // Fragments are not joined, because only the bytes of a message matter.
        if let OpCode::Data(Data::Binary | Data::Continue) = header.opcode {
            *is_in_message = !header.is_final;
            received.advance(header_size);
            return Ok(Some(Self::Binary(payload)));
        }
        if size > MAX_TEXT_BYTES || !header.is_final {
            return Err(Violation::TEXT);
        }
        let frame_size = header_size + payload.size();
        if received.len() < frame_size {
            return Ok(None);
        }
        payload.receive(&mut received[header_size..frame_size]);
        let content = Bytes::copy_from_slice(&received[header_size..frame_size]);
        received.advance(frame_size);
        match header.opcode {
            OpCode::Data(Data::Text) => Ok(Some(Self::Text(content))),
            OpCode::Control(Control::Ping) => Ok(Some(Self::Ping(content))),
            OpCode::Control(Control::Pong) => Ok(Some(Self::Pong)),
            OpCode::Control(Control::Close) => Self::close(&content).map(Some),
            OpCode::Data(Data::Binary | Data::Continue | Data::Reserved(_))
            | OpCode::Control(Control::Reserved(_)) => Err(UNKNOWN),
        }
    }

    fn close(content: &[u8]) -> Result<Self, Violation> {
        let (code, reason) = match *content {
            [] => (CloseCode::Normal, content),
            [_] => (CloseCode::Bad(0), content),
            [high, low, ref reason @ ..] => (u16::from_be_bytes([high, low]).into(), reason),
        };
        if !code.is_allowed() {
            return Err(Violation::protocol("received an invalid close code"));
        }
        let reason = str::from_utf8(reason)
            .map_err(|_| Violation(CloseCode::Invalid, "received a close reason that is not UTF-8"))?;
        Ok(Self::Close(code, reason.to_owned()))
    }
}

/// Checks a header against the rules of RFC 6455, sections 5.1 to 5.5.
fn check(header: &FrameHeader, size: u64, role: Role, is_in_message: bool) -> Result<(), &'static str> {
    match header.opcode {
        _ if header.mask.is_some() != (role == Role::Server) => {
            Err("received a frame with the wrong masking")
        }
        _ if header.rsv1 || header.rsv2 || header.rsv3 => Err("received a frame with reserved bits"),
        _ if i64::try_from(size).is_err() => Err("received a frame with an invalid length"),
        OpCode::Control(_) if size > MAX_CONTROL_BYTES || !header.is_final => {
            Err("received a control frame that is too long or fragmented")
        }
        OpCode::Data(kind) if (kind == Data::Continue) != is_in_message => {
            Err("received the fragments of a message out of order")
        }
        OpCode::Control(_) | OpCode::Data(_) => Ok(()),
    }
}

impl Payload {
    pub(crate) fn size(&self) -> usize {
        usize::try_from(self.left).unwrap_or(usize::MAX)
    }

    /// Removes the mask from the next bytes of the frame.
    pub(crate) fn receive(&mut self, bytes: &mut [u8]) {
        apply_mask(bytes, self.mask);
        self.mask.rotate_left(bytes.len() % 4);
        self.left -= bytes.len() as u64;
    }
}

/// Appends a frame to `output`.
pub(crate) fn append(output: &mut BytesMut, opcode: OpCode, payload: &[u8], role: Role) {
    let header = FrameHeader {
        opcode,
        // Prevents that a web page forges requests to old proxies.
        mask: (role == Role::Client).then(rand::random),
        ..FrameHeader::default()
    };
    output.reserve(MAX_HEADER_BYTES + payload.len());
    header
        .format(payload.len() as u64, &mut output.writer())
        .expect("writing to memory does not fail");
    let start = output.len();
    output.extend_from_slice(payload);
    if let Some(mask) = header.mask {
        apply_mask(&mut output[start..], mask);
    }
}

fn apply_mask(bytes: &mut [u8], mask: [u8; 4]) {
    if mask == [0; 4] {
        return;
    }
    let (words, rest) = bytes.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask) {
        *byte ^= mask;
    }
}
