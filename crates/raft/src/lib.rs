//! A replicated log and state machine: openraft with log storage, snapshots and a peer transport.
//!
//! A [`Node`] is one member of a cluster. The server uses it to replicate operations, to read linearizably,
//! to follow the leadership and to call other nodes. No other crate uses openraft or sled directly.
//!
//! - `node` is the public handle; `start` creates a node.
//! - `propose` and `read` implement writes and linearizable reads on any node. `propose::leader` turns requests into change sets.
//! - `health` detects failures and replaces the leader; `timing` has the timeouts.
//! - `membership` forms the cluster, decides which peers may connect, and changes the Raft membership.
//! - `time` keeps the time at which requests are evaluated.
//! - `machine` installs change sets, which `parts` splits into entries; `log` and `snapshot` store them.
//! - `transport` connects the nodes; `formats` keeps openraft's types off the wire and the disk.
//! - `backup` writes backups; `offline` restores them, and recovers a cluster that lost its quorum.
//!
//! The crate knows no record. `state` has the two traits through which it uses the replicated state and its rules.
//!
//! Invariants:
//! - A write that was reported as refused never takes effect (`propose`).
//! - A read only uses a round of heartbeats that starts after the read arrived (`read`).
//! - A node that lost its data never votes again under its old id (`membership::identity`).
//! - Log time never goes back (`time::log_clock`).
//! - Every confirmed write is durable (`log`).

mod backup;
mod codec;
mod config;
mod connection_limiter;
mod context;
mod descriptors;
mod disturbances;
mod error;
mod folder;
mod formats;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
mod gather;
mod health;
mod log;
mod machine;
mod membership;
#[cfg(test)]
#[path = "../tests/cluster/names.rs"]
mod names;
mod node;
pub mod offline;
mod offload;
mod options;
mod parts;
mod peer_handler;
mod propose;
mod read;
mod snapshot;
mod sockets;
mod start;
mod state;
mod status;
pub mod time;
mod timing;
mod transport;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod workbench;

pub use backup::Backup;
pub use config::SnapshotPolicy;
pub use connection_limiter::{ConnectionLimiter, ConnectionPermit, counted_address};
pub use context::LeadershipView;
pub use descriptors::ConnectionLimits;
#[doc(hidden)]
pub use disturbances::Disturbance;
pub use error::{CallError, ChangeError, ProposeError, ReadError, StartError, TransferError};
pub use folder::{FolderError, has_log};
pub use log::{LogError, MemoryDisk};
pub use machine::View;
pub use membership::changes::RaftMembership;
pub use membership::joining::{JoiningFolder, MemberInfo};
pub use node::Node;
pub use options::{ClusterSecret, MIN_SECRET_BYTES, Options, SecretTooShort, Storage};
pub use peer_handler::PeerService;
pub use propose::{MAX_PROPOSAL, Proposed};
pub use snapshot::SnapshotError;
pub use sockets::tls::Tls;
pub use sockets::{Port, Sockets, Stream, Tcp};
pub use state::{CodecError, Evaluation, ListedMember, Rules, State};
pub use status::{Alarm, ClusterStatus, Health, MemberStatus, Role};
pub use timing::{DEFAULT_ELECTION_TIMEOUT, ELECTION_TIMEOUTS, Timing};
pub use transport::tunnel::StreamHandler;
pub use transport::wire::MAX_CALL;
