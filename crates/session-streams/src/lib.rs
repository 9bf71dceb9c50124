//! Byte streams between clients and programs in sessions.
//!
//! 1. `port`, `log`, `exec`, `files` or `browser` authenticates the client, and `access` audits it.
//! 2. `relay::broker` asks the node that holds the agent's connection to send `stream_open` to the agent.
//! 3. The agent connects to the program and then to this node (`agent`). If it reaches only another node, that one relays.
//! 4. Both connections are joined. The agent's control connection and the Raft leader can fail without any effect.
//!
//! `certificate` orders the certificate for browsers. `relay::clients` registers and limits the clients. `client_checks` reports their activity, and ends their streams if they
//! lose access, their session stops or hibernates, or this node has no leader.

#![allow(
    missing_docs,
    reason = "only the crates of a node use this one, and most names say everything"
)]

mod access;
pub mod agent;
pub mod browser;
pub mod certificate;
pub mod client_checks;
pub mod exec;
pub mod files;
pub mod log;
pub mod port;
mod program;
pub mod relay;
mod upgrade;
pub mod wake;

use std::time::Duration;

use regent_panics::contain;

use crate::relay::broker::StreamBroker;
use crate::relay::clients::StreamClients;
use regent_node::api::Api;
use regent_node::replica::Node;

/// Time for a client to receive the reason why the node ends its stream.
const REASON_TIMEOUT: Duration = Duration::from_secs(5);

/// The parts of a node that streams use.
#[derive(Clone)]
pub struct Streams {
    pub api: Api,
    pub broker: StreamBroker,
    pub clients: StreamClients,
}

impl Streams {
    fn node(&self) -> &Node {
        self.api.node()
    }
}

/// Runs a stream in the background. If a client or a program causes a panic, only its stream ends. Otherwise it could stop
/// one node after another.
fn spawn(stream: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(async { contain(stream).await.unwrap_or_default() });
}
