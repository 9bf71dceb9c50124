//! Sends requests to the leader, whichever node it is.
//!
//! This is the only way to call the leader. Each request is a method with its own response type. Requests that may be
//! repeated are retried until a leader answers; changes of the leadership or of the voters are sent once.

use std::sync::Arc;
use std::time::Duration;

use regent_faults::Fault;
use regent_raft::{CallError, ReadError};
use regent_state::record::WaiterLocation;
use regent_types::frame::StreamOpenFrame;
use regent_types::stream::StreamTarget;
use regent_types::{AgentId, Epoch, FencingToken, LeaseName, NodeId, SessionName};
use tokio::time::Instant;

use super::node_info::NodeInfo;
use super::peer_service::{AGENT_PROBE_TIMEOUT, RequestHandler};
use super::protocol::{LeaderResponse, NodeRequest, decode, encode};
use crate::agents::registry::ProbeResult;
use crate::replica::Node;

/// Timeout for a request to the leader, retries included.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// Timeout for reading the [`NodeInfo`] of a node, or the disks of its agents.
const NODE_INFO_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time for the network when another node pings an agent.
const CALL_MARGIN: Duration = Duration::from_millis(250);

/// Reason why a transfer of the leadership is not confirmed.
#[derive(Debug, thiserror::Error)]
pub enum LeaderChangeError {
    #[error("the leader cannot be reached; nothing was changed")]
    Unreachable,
    #[error("{0}")]
    NotLeading(String),
    #[error("too many requests to the leader are in flight; try again")]
    Busy,
    /// The leader refused the change, for this reason.
    #[error("{0}")]
    Refused(String),
    #[error("the change was started but not confirmed in time; GET /cluster shows the leader")]
    Unconfirmed,
}

/// Reason why a stream could not be requested from an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRequestError {
    /// The connection of the agent has ended, or its node does not answer.
    Disconnected,
    /// The agent is too old.
    Unsupported,
}

/// Client for requests to the leader. Cheap to clone.
#[derive(Clone)]
pub struct LeaderClient {
    node: Node,
    /// Handles requests while this node leads.
    local: Arc<RequestHandler>,
}

impl LeaderClient {
    pub fn new(node: Node, local: Arc<RequestHandler>) -> Self {
        Self { node, local }
    }

    /// Renews leases in one round that a quorum confirms. Returns the TTL of each lease in milliseconds, or `None` if the
    /// lease is lost.
    pub async fn renew(
        &self,
        leases: Vec<(LeaseName, FencingToken)>,
        deadline: Instant,
    ) -> Result<Vec<Option<u64>>, ReadError> {
        let count = leases.len();
        let request = NodeRequest::Renew(leases);
        self.call(request, deadline, |response| response.values(count))
            .await
    }

    /// Returns the remaining time of each lease in milliseconds, or `None` if it is not held.
    pub async fn remaining(&self, names: &[LeaseName]) -> Result<Vec<Option<u64>>, ReadError> {
        self.values(NodeRequest::Remaining(names.to_vec()), names.len())
            .await
    }

    /// Returns the Unix time in milliseconds of the last contact with each agent, or `None` if the current leader had none.
    pub async fn last_contact(&self, agents: &[AgentId]) -> Result<Vec<Option<u64>>, ReadError> {
        self.values(NodeRequest::LastContact(agents.to_vec()), agents.len())
            .await
    }

    /// Returns the Unix time in milliseconds at which each session was last used, or `None` if the current leader saw no
    /// use.
    pub async fn last_activity(&self, sessions: &[SessionName]) -> Result<Vec<Option<u64>>, ReadError> {
        self.values(NodeRequest::LastActivity(sessions.to_vec()), sessions.len())
            .await
    }

    /// Records that sessions are in use.
    pub async fn touch(&self, sessions: Vec<SessionName>) -> Result<(), ReadError> {
        self.execute(NodeRequest::Touch(sessions)).await
    }

    /// Keeps the lease candidates that wait at a server process in their queues.
    pub(crate) async fn send_waiter_heartbeat(&self, process: WaiterLocation) -> Result<(), ReadError> {
        self.execute(NodeRequest::WaiterHeartbeat(process)).await
    }

    /// Expires a lease that was granted to a candidate which no longer waits, unless the grant was already renewed.
    pub(crate) async fn abandon_grant(&self, name: LeaseName, token: FencingToken) -> Result<(), ReadError> {
        self.execute(NodeRequest::AbandonGrant(name, token)).await
    }

    /// Asks `leader` to transfer the leadership to `to`, or to any voter that has caught up.
    ///
    /// Sends the request once, because a retry could reach the next leader and transfer again.
    pub async fn transfer(
        &self,
        leader: NodeId,
        to: Option<NodeId>,
        deadline: Instant,
    ) -> Result<(), LeaderChangeError> {
        let response = self.call_node(leader, &NodeRequest::Transfer(to), deadline).await;
        match response {
            Ok(Some(LeaderResponse::Done)) => Ok(()),
            Ok(Some(LeaderResponse::Refused(reason))) => Err(LeaderChangeError::Refused(reason)),
            Ok(_) | Err(CallError::NoAnswer(_)) => Err(LeaderChangeError::Unconfirmed),
            Err(CallError::Busy) => Err(LeaderChangeError::Busy),
            Err(CallError::Refused(reason)) => Err(LeaderChangeError::NotLeading(reason)),
            Err(CallError::UnknownNode(_) | CallError::Unreachable(_) | CallError::TooLarge { .. }) => {
                Err(LeaderChangeError::Unreachable)
            }
        }
    }

    /// Returns the program version and disk space of a node, or `None` if it does not answer.
    pub(crate) async fn node_info(&self, node: NodeId) -> Option<NodeInfo> {
        let deadline = Instant::now() + NODE_INFO_TIMEOUT;
        match self.call_node(node, &NodeRequest::NodeInfo, deadline).await {
            Ok(Some(LeaderResponse::NodeInfo(json))) => serde_json::from_str(&json).ok(),
            _ => None,
        }
    }

    /// Returns the free bytes and size of the disks of agents that are connected to `node`, as far as that answers.
    pub async fn agent_disks(
        &self,
        node: NodeId,
        agents: Vec<(AgentId, Epoch)>,
    ) -> Vec<(AgentId, (u64, u64))> {
        let deadline = Instant::now() + NODE_INFO_TIMEOUT;
        match self
            .call_node(node, &NodeRequest::AgentDisks(agents), deadline)
            .await
        {
            Ok(Some(LeaderResponse::Disks(disks))) => disks,
            _ => Vec::new(),
        }
    }

    /// Lets `node`, which holds a connection, ping its agent.
    pub(crate) async fn probe_agent(&self, node: NodeId, agent: AgentId, epoch: Epoch) -> ProbeResult {
        let deadline = Instant::now() + AGENT_PROBE_TIMEOUT + CALL_MARGIN;
        let request = NodeRequest::ProbeAgent(agent, epoch);
        let response = self.call_node(node, &request, deadline).await;
        let Ok(Some(LeaderResponse::Probed(result))) = response else {
            return ProbeResult::Silent;
        };
        result
    }

    /// Asks `node`, which holds the connection of an agent, to request a stream from the agent.
    pub async fn request_stream(
        &self,
        node: NodeId,
        agent: AgentId,
        epoch: Epoch,
        frame: &StreamOpenFrame,
    ) -> Result<(), StreamRequestError> {
        let starts_program = matches!(frame.target, StreamTarget::Exec(_));
        let frame = serde_json::to_string(frame).expect("a frame has only string keys");
        let request = NodeRequest::OpenStream(agent, epoch, frame);
        match self
            .call_node(node, &request, Instant::now() + REQUEST_TIMEOUT)
            .await
        {
            Ok(Some(LeaderResponse::Done)) => Ok(()),
            Ok(Some(LeaderResponse::Unsupported)) => Err(StreamRequestError::Unsupported),
            // The agent may have received the request. Waiting for its stream prevents a second start.
            Ok(None) | Err(CallError::NoAnswer(_)) if starts_program => Ok(()),
            _ => Err(StreamRequestError::Disconnected),
        }
    }

    /// Returns the handle of this node.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the error for a missing leader. It lists the members that this node reaches.
    pub(crate) fn no_leader(&self) -> ReadError {
        let members = self.node.status().members;
        let reachable = members
            .iter()
            .filter(|member| member.reachable)
            .map(|member| member.id)
            .collect();
        ReadError::NoLeader { reachable }
    }

    async fn values(&self, request: NodeRequest, count: usize) -> Result<Vec<Option<u64>>, ReadError> {
        self.call(request, Instant::now() + REQUEST_TIMEOUT, |response| {
            response.values(count)
        })
        .await
    }

    async fn execute(&self, request: NodeRequest) -> Result<(), ReadError> {
        self.call(request, Instant::now() + REQUEST_TIMEOUT, LeaderResponse::done)
            .await
    }

    /// Sends a request to the current leader, and to its successors if it fails, until `deadline`.
    async fn call<T>(
        &self,
        request: NodeRequest,
        deadline: Instant,
        convert: impl FnOnce(LeaderResponse) -> Option<T>,
    ) -> Result<T, ReadError> {
        let mut last_error = ReadError::Timeout;
        while Instant::now() < deadline {
            if !regent_faults::seeded(Fault::KeepaliveUnconfirmed) {
                self.node.check_available()?;
            }
            match self.try_call(&request, deadline).await {
                Ok(response) => {
                    return response.and_then(convert).ok_or_else(|| {
                        tracing::warn!("leader sent an unexpected response; its version may differ");
                        ReadError::Timeout
                    });
                }
                Err(error @ ReadError::Stopped(_)) => return Err(error),
                Err(error) => last_error = error,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Err(last_error)
    }

    /// Returns `None` if the response is unreadable.
    async fn try_call(
        &self,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<Option<LeaderResponse>, ReadError> {
        let leader = self.node.leadership().borrow().leader;
        let Some(leader) = leader else {
            return Err(self.no_leader());
        };
        if leader == self.node.id() {
            return self.local.handle(request.clone(), deadline).await.map(Some);
        }
        tokio::select! {
            response = self.call_node(leader, request, deadline) => response.map_err(|error| match error {
                CallError::Busy | CallError::TooLarge { .. } => ReadError::Busy,
                CallError::NoAnswer(_) => ReadError::Timeout,
                CallError::UnknownNode(_) | CallError::Unreachable(_) | CallError::Refused(_) => self.no_leader(),
            }),
            // A partitioned leader never answers, but its successor does.
            () = self.node.leader_is_gone(leader) => Err(self.no_leader()),
        }
    }

    /// Sends a request to any node. Returns `None` if the response is unreadable.
    async fn call_node(
        &self,
        node: NodeId,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<Option<LeaderResponse>, CallError> {
        let response = self.node.call(node, encode(request), deadline).await?;
        Ok(decode(&response))
    }
}
