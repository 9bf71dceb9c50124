//! Wire format of requests between nodes, most of which go to the leader.
//!
//! A message is a version byte followed by bincode, which identifies variants by position. Nodes of different versions
//! run side by side during an upgrade, so variants may only be appended.

use bincode::Options as _;
use bytes::Bytes;
use regent_state::record::WaiterLocation;
use regent_types::{AgentId, Epoch, FencingToken, LeaseName, NodeId, SessionName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::agents::registry::ProbeResult;

/// Version of the message encoding.
const VERSION: u8 = 1;

/// A request to the leader, or to any node where that is stated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRequest {
    /// Renew leases. Returns the TTL of each, or `None` for a lost lease.
    Renew(Vec<(LeaseName, FencingToken)>),
    /// Return the remaining time of each lease.
    Remaining(Vec<LeaseName>),
    /// Return the time of the last contact with each agent.
    LastContact(Vec<AgentId>),
    /// Record that sessions are in use.
    Touch(Vec<SessionName>),
    /// Return the time at which each session was last used.
    LastActivity(Vec<SessionName>),
    /// Keep the lease candidates of a node process in their queues.
    WaiterHeartbeat(WaiterLocation),
    /// Expire a lease that was granted to a candidate which no longer waits, unless the grant was already renewed.
    AbandonGrant(LeaseName, FencingToken),
    /// Transfer the leadership to a node, or to any voter that has caught up.
    Transfer(Option<NodeId>),
    /// Return the program version and disk space. Answered by every node.
    NodeInfo,
    /// Ping the agent of a connection. Answered by the node that holds the connection.
    ProbeAgent(AgentId, Epoch),
    /// Send a [`StreamOpenFrame`](regent_types::frame::StreamOpenFrame), as JSON, to the agent of a connection. Answered by
    /// the node that holds the connection.
    OpenStream(AgentId, Epoch, String),
    /// Return the disk of each agent. Answered by the node that holds the connections.
    AgentDisks(Vec<(AgentId, Epoch)>),
}

/// Response to a [`NodeRequest`]. [`LeaderClient`](super::client::LeaderClient) converts it to the type that belongs to
/// the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaderResponse {
    /// The request succeeded and returns no data.
    Done,
    /// One value per item of the request, in the same order.
    Values(Vec<Option<u64>>),
    /// The transfer of the leadership was refused, for this reason.
    Refused(String),
    /// The transfer of the leadership has started, but was not confirmed in time.
    Pending,
    /// A [`NodeInfo`](crate::leader::node_info::NodeInfo) as JSON.
    NodeInfo(String),
    /// Whether the agent answered the ping.
    Probed(ProbeResult),
    /// The agent of the connection does not support the request.
    Unsupported,
    /// Free bytes and size of each disk that is known.
    Disks(Vec<(AgentId, (u64, u64))>),
}

impl LeaderResponse {
    /// Returns the values if there is one for each of `count` items.
    pub fn values(self, count: usize) -> Option<Vec<Option<u64>>> {
        match self {
            Self::Values(values) if values.len() == count => Some(values),
            _ => None,
        }
    }

    /// Returns `Some` if the request succeeded without data.
    pub(super) fn done(self) -> Option<()> {
        matches!(self, Self::Done).then_some(())
    }
}

pub fn encode(message: &impl Serialize) -> Bytes {
    let mut bytes = vec![VERSION];
    bincode::DefaultOptions::new()
        .serialize_into(&mut bytes, message)
        .expect("messages have known lengths, and writing to a Vec cannot fail");
    bytes.into()
}

/// Returns `None` if the message is damaged or has another version.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (&version, body) = bytes.split_first()?;
    if version != VERSION {
        return None;
    }
    bincode::DefaultOptions::new()
        .with_limit(body.len() as u64)
        .deserialize(body)
        .ok()
}

#[cfg(test)]
mod tests {
    use regent_golden::Examples;

    use super::*;

    #[test]
    fn messages_survive_a_round_trip_and_damage_is_detected() {
        let request = NodeRequest::Renew(vec![(LeaseName::new("agent/dev").unwrap(), FencingToken(7))]);
        let bytes = encode(&request);
        assert_eq!(decode::<NodeRequest>(&bytes), Some(request));
        assert_eq!(decode::<NodeRequest>(&bytes[..bytes.len() - 1]), None);
        assert_eq!(decode::<NodeRequest>(&[2]), None);
        assert_eq!(decode::<NodeRequest>(&[]), None);
        let response = LeaderResponse::Values(vec![Some(3), None]);
        assert_eq!(decode(&encode(&response)), Some(response));
    }

    /// Nodes of the previous version read these messages during an upgrade.
    #[test]
    fn messages_keep_their_bytes() {
        fn add<T: Serialize + DeserializeOwned>(examples: &mut Examples, name: &str) {
            examples.add(
                name,
                |value: &T| Some(encode(value).into()),
                |bytes| decode(bytes).unwrap(),
            );
        }

        let mut examples = Examples::default();
        add::<NodeRequest>(&mut examples, "request");
        add::<LeaderResponse>(&mut examples, "response");
        add::<(u128, AgentId)>(&mut examples, "header of a stream");
        examples.assert_golden(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/messages.txt"));
    }
}
