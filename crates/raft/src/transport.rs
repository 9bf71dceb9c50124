//! The peer transport: length-delimited bincode frames over TCP or TLS.
//!
//! - `wire` defines the messages, and `handshake` authenticates peers.
//! - `channel` and `listener` are the client and server side of request connections.
//! - `replicate` and `snapshot` stream log entries and snapshots.
//! - `tunnel` carries byte streams between the services of two nodes.
//! - `peers` keeps the connections to all members, and `network` connects openraft to them.
//!
//! Two nodes have one connection per [`wire::Purpose`] and direction, so that a large transfer never delays a
//! heartbeat. A malformed frame closes only the connection that it arrived on.

pub(crate) mod addresses;
pub(crate) mod channel;
pub(crate) mod connection;
pub(crate) mod handshake;
pub(crate) mod listener;
pub(crate) mod messages;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod replicate;
pub(crate) mod snapshot;
pub(crate) mod speed;
pub(crate) mod tunnel;
pub(crate) mod wire;
