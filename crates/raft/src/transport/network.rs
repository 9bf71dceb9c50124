//! Implements openraft's network traits on the peer transport.

use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use openraft::base::{BoxFuture, BoxStream};
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot};
use regent_types::NodeId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::channel::RequestError;
use super::peers::{Peer, Peers};
use super::replicate::{ReplicationClient, unreachable};
use super::wire::{Request, Response};
use crate::config::{LeaderId, Member, Membership, TypeConfig, Vote};
use crate::membership::identity::NodeIdentity;
use crate::snapshot::SnapshotFile;

type RpcError = RPCError<TypeConfig>;

/// Minimum and maximum backoff of replication to an unreachable peer. A returning peer may wait for the
/// maximum until it receives entries.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Creates a [`Network`] for each target node and use.
pub(crate) struct NetworkFactory {
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<Peers>,
    /// Timeout of one replication request. The connection is then closed.
    pub(crate) timeout: Duration,
    pub(crate) stop: CancellationToken,
}

impl NetworkFactory {
    fn client(&self, target: u64, node: &Member, heartbeat: bool) -> Network {
        let target = NodeId(target);
        let peers = self.peers.clone();
        let peer = peers.ensure(target, &node.peer);
        Network {
            identity: self.identity.clone(),
            peers,
            target,
            addr: node.peer.clone(),
            log: (!heartbeat).then(|| {
                ReplicationClient::new(
                    self.identity.clone(),
                    target,
                    peer,
                    self.timeout,
                    self.stop.clone(),
                )
            }),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &Member) -> Network {
        self.client(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Network {
        self.client(target, node, true)
    }
}

/// Connection of one openraft task to one peer.
pub(crate) struct Network {
    identity: Arc<NodeIdentity>,
    peers: Arc<Peers>,
    target: NodeId,
    /// Address in the Raft membership.
    addr: String,
    /// Separate ordered connection for log replication. `None` for heartbeats, which use the control
    /// connection.
    log: Option<ReplicationClient>,
}

impl Network {
    /// Returns the peer. Connects to it if necessary, because openraft may know a new member before the
    /// member table does.
    fn peer(&self) -> Arc<Peer> {
        self.peers.ensure(self.target, &self.addr)
    }

    async fn control(
        &self,
        request: Request,
        action: RPCTypes,
        option: &RPCOption,
    ) -> Result<Response, RpcError> {
        let peer = self.peer();
        let ttl = option.soft_ttl();
        match peer.control.call(request, Instant::now() + ttl).await {
            Ok(Response::Failed(why)) => Err(RPCError::Network(NetworkError::from_string(why))),
            Ok(Response::Busy) => Err(RPCError::Network(NetworkError::from_string("the peer is busy"))),
            Ok(response) => Ok(response),
            Err(RequestError::NotSent) => Err(unreachable("not connected")),
            Err(RequestError::Lost) if peer.control.is_up() => Err(RPCError::Timeout(Timeout {
                action,
                id: self.identity.node().0,
                target: self.target.0,
                timeout: ttl,
            })),
            Err(RequestError::Lost) => Err(unreachable("disconnected")),
        }
    }
}

fn unexpected_response() -> RpcError {
    RPCError::Network(NetworkError::from_string("the peer sent an unexpected response"))
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        match self
            .control(Request::Append(rpc.into()), RPCTypes::AppendEntries, &option)
            .await?
        {
            Response::Append(response) => Ok(response.into()),
            _ => Err(unexpected_response()),
        }
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'_, Result<BoxStream<'_, Result<AppendResult<TypeConfig>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.log.is_none() {
            // Heartbeats use request and response, so that they never wait behind log entries.
            return openraft::network::stream_append_sequential(self, input, option);
        }
        let log = self.log.as_mut().expect("`log` was checked above");
        Box::pin(async move { Ok(log.stream(input).await) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self
            .control(Request::Vote(rpc.into()), RPCTypes::Vote, &option)
            .await?
        {
            Response::Vote(response) => Ok(response.into()),
            _ => Err(unexpected_response()),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        match self
            .control(Request::PreVote(rpc.into()), RPCTypes::Vote, &option)
            .await?
        {
            Response::Vote(response) => Ok(response.into()),
            _ => Err(unexpected_response()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<LeaderId, Membership, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let addr = self.peer().addrs.current();
        let sending = super::snapshot::send(&self.identity, self.target, &addr, vote, snapshot, option);
        tokio::select! {
            result = sending => result,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        let mut delays = regent_dial::Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        Some(Backoff::new(std::iter::repeat_with(move || {
            delays.next_ceiling()
        })))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RpcError> {
        match self
            .control(
                Request::TransferLeader(req.into()),
                RPCTypes::TransferLeader,
                &option,
            )
            .await?
        {
            Response::Done => Ok(Ok(())),
            _ => Err(unexpected_response()),
        }
    }
}
