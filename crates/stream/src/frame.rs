//! Frames of the WebSocket protocol (RFC 6455, section 5).
//!
//! tungstenite reads and writes their headers. Its own connections hold complete messages in memory, and keep the buffers
//! when they are idle.

use std::io::{self, Cursor};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};

/// Maximum size of a text message, and of the payload of a control frame.
const MAX_TEXT_BYTES: u64 = 16 << 10;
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
    /// Status code and reason, if any.
    Close(Bytes),
}

/// Bytes of a frame that were not received yet.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Payload {
    left: u64,
    mask: [u8; 4],
}

impl Frame {
    /// Takes the next frame from received bytes. Returns `None` if it is incomplete.
    pub(crate) fn parse(received: &mut BytesMut, role: Role) -> io::Result<Option<Self>> {
        let mut cursor = Cursor::new(&received[..]);
        let Some((header, size)) = FrameHeader::parse(&mut cursor).map_err(io::Error::other)? else {
            return Ok(None);
        };
        let header_size = usize::try_from(cursor.position()).expect("a header has a few bytes");
        if header.mask.is_some() != (role == Role::Server) {
            return Err(invalid("received a frame with the wrong masking"));
        }
        let mut payload = Payload {
            left: size,
            mask: header.mask.unwrap_or_default(),
        };
        // Fragments of a message need no special treatment, because only its bytes matter.
        if let OpCode::Data(Data::Binary | Data::Continue) = header.opcode {
            received.advance(header_size);
            return Ok(Some(Self::Binary(payload)));
        }
        if size > MAX_TEXT_BYTES || !header.is_final {
            return Err(invalid("received a text message that is too long"));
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
            OpCode::Control(Control::Close) => Ok(Some(Self::Close(content))),
            OpCode::Data(Data::Binary | Data::Continue | Data::Reserved(_))
            | OpCode::Control(Control::Reserved(_)) => Err(invalid("received a frame of an unknown kind")),
        }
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

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
