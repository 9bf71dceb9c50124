//! Byte streams over WebSocket, for connections to programs in sessions.
//!
//! [`ByteStream`] turns a WebSocket into a byte stream with half-close. Nodes, agents and clients use it for both ends of
//! every stream, so [`copy`] connects any two of them, or one with a TCP connection. [`channels`] carries several streams of a
//! program in one.
//!
//! Invariant: each direction buffers at most one chunk, whatever the size of the messages. A slow reader therefore slows its
//! writer, and an idle stream needs little memory.

mod byte_stream;
pub mod channels;
mod copy;
mod frame;

use tokio::io::{AsyncRead, AsyncWrite};

pub use byte_stream::ByteStream;
pub use copy::{Sender, copy, copy_to_program, relay};

/// Maximum number of bytes that are copied or sent at a time.
const CHUNK_BYTES: usize = 64 << 10;

/// A connection in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// A connection of any kind.
pub type BoxedDuplex = Box<dyn Duplex>;
