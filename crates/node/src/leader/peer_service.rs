//! Handles the requests that nodes send to each other.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use regent_raft::{PeerService, ReadError, StreamHandler};
use regent_types::{AgentId, Code, NodeId, Problem};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::io::InspectReader;

use super::node_info::NodeInfo;
use super::protocol::{LeaderResponse, NodeRequest, decode, encode};
use super::service::LeaderService;
use crate::agents::registry::ConnectionRegistry;
use crate::agents::waiting_streams::WaitingStreams;
use crate::problems::NodeProblems;

/// Timeout for handling one request of another node. The caller retries after that.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a leadership transfer, which needs several syncs. The caller does not retry it. Clients wait
/// 6 s for a node.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that an agent has to answer a ping. A restarted agent waits this long if its host crashed without closing the
/// previous connection.
pub(super) const AGENT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the handler of a stream if its header asks for a file in this node's store.
pub type FileStreams = Box<dyn Fn(&[u8]) -> Option<StreamHandler> + Send + Sync>;

/// Handles requests of this node and of others.
pub struct RequestHandler {
    leader: Arc<LeaderService>,
    registry: ConnectionRegistry,
    streams: WaitingStreams,
    /// `None` for a simulated node, whose disk is in memory.
    data_dir: Option<PathBuf>,
    files: FileStreams,
    problems: NodeProblems,
}

impl RequestHandler {
    pub fn new(
        leader: Arc<LeaderService>,
        registry: ConnectionRegistry,
        streams: WaitingStreams,
        data_dir: Option<PathBuf>,
        files: FileStreams,
        problems: NodeProblems,
    ) -> Self {
        Self {
            leader,
            registry,
            streams,
            data_dir,
            files,
            problems,
        }
    }

    /// Handles a request. Requests to the leader fail if this node does not lead.
    pub async fn handle(&self, request: NodeRequest, deadline: Instant) -> Result<LeaderResponse, ReadError> {
        let leader = &self.leader;
        let done = |()| LeaderResponse::Done;
        match request {
            NodeRequest::Renew(leases) => {
                let ttls = leader.renew(&leases, deadline).await;
                ttls.map(LeaderResponse::Values)
            }
            NodeRequest::Remaining(names) => leader.remaining(&names).map(LeaderResponse::Values),
            NodeRequest::LastContact(agents) => leader.last_contact(&agents).map(LeaderResponse::Values),
            NodeRequest::Touch(sessions) => leader.touch(sessions).map(done),
            NodeRequest::LastActivity(sessions) => {
                leader.last_activity(&sessions).map(LeaderResponse::Values)
            }
            NodeRequest::WaiterHeartbeat(process) => leader.record_waiter_heartbeat(process).map(done),
            NodeRequest::AbandonGrant(name, token) => leader.abandon_grant(&name, token).map(done),
            NodeRequest::Transfer(to) => leader.transfer(to, deadline).await,
            NodeRequest::NodeInfo => {
                let info = NodeInfo {
                    problems: self.problems.report(),
                    last_backup: self.problems.last_backup(),
                    ..NodeInfo::of_this_node(self.data_dir.as_deref())
                };
                Ok(LeaderResponse::NodeInfo(info.to_json()))
            }
            NodeRequest::ProbeAgent(agent, epoch) => {
                let result = self.registry.probe(&agent, epoch, AGENT_PROBE_TIMEOUT).await;
                Ok(LeaderResponse::Probed(result))
            }
            NodeRequest::AgentDisks(agents) => {
                let disks = agents.into_iter().filter_map(|(agent, epoch)| {
                    let disk = self.registry.disk(&agent, epoch).filter(|disk| disk.size > 0)?;
                    Some((agent, (disk.free, disk.size)))
                });
                Ok(LeaderResponse::Disks(disks.collect()))
            }
            NodeRequest::OpenStream(agent, epoch, frame) => {
                let Ok(frame) = serde_json::from_str(&frame) else {
                    return Ok(LeaderResponse::Unsupported);
                };
                let sent = self.registry.request_stream(&agent, epoch, frame);
                Ok(match sent {
                    Some(true) => LeaderResponse::Done,
                    Some(false) => LeaderResponse::Unsupported,
                    None => LeaderResponse::Refused("the agent is not connected to this node".to_owned()),
                })
            }
        }
    }
}

impl PeerService for RequestHandler {
    fn call(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        async move {
            let request = decode(&body)
                .ok_or_else(|| format!("cannot read the request of node {from}: its version may differ"))?;
            let timeout = if matches!(request, NodeRequest::Transfer(_)) {
                TRANSFER_TIMEOUT
            } else {
                REQUEST_TIMEOUT
            };
            let response = self.handle(request, Instant::now() + timeout).await;
            response
                .map(|response| encode(&response))
                .map_err(|error| error.to_string())
        }
        .boxed()
    }

    fn accept_stream(&self, header: Bytes) -> Result<StreamHandler, String> {
        if let Some(handler) = (self.files)(&header) {
            return Ok(handler);
        }
        let refuse = |problem: Problem| serde_json::to_string(&problem).unwrap_or_default();
        let (secret, agent) = decode::<(u128, AgentId)>(&header)
            .ok_or_else(|| refuse(Problem::new(Code::StreamNotFound, "cannot read the stream id")))?;
        let arrived = self.streams.claim(secret, &agent);
        let arrived = arrived.map_err(|problem| refuse(*problem))?;
        Ok(Box::new(move |stream| {
            async move {
                // Dropped together with the stream. Until then, the connection counts as open.
                let (open, closed) = oneshot::channel::<()>();
                let reader = InspectReader::new(stream.reader, move |_| _ = &open);
                let _ = arrived.send(Box::new(tokio::io::join(reader, stream.writer)));
                let _ = closed.await;
            }
            .boxed()
        }))
    }
}
