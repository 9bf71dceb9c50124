//! Input and output of a connection: its parameters, the effects that it requests, and the result of joining.

use regent_state::operation::{AgentConnected, RegisterAgent, ReportedSession};
use regent_state::record::WaiterLocation;
use regent_state::{Operation, Rejection};
use regent_types::frame::DiskReport;
use regent_types::save::ConnectionKey;
use regent_types::{
    AgentId, CandidateId, CommandId, Epoch, FencingToken, LeaseName, NodeId, ReplicaName, Revision, TokenId,
};

use crate::agents::connection_key::ConnectionKeys;
use crate::gateway::report_queues::ReportSubject;

/// Parameters of a connection: the authenticated agent and the settings of this node.
#[derive(Debug, Clone)]
pub(in crate::gateway) struct ConnectionParams {
    pub(in crate::gateway) agent: AgentId,
    pub(in crate::gateway) replica: ReplicaName,
    /// API token with which the agent authenticated.
    pub(in crate::gateway) token: TokenId,
    /// IP address of the agent.
    pub(in crate::gateway) address: String,
    pub(in crate::gateway) node: NodeId,
    pub(in crate::gateway) heartbeat_ms: u64,
    pub(in crate::gateway) stale_ms: u64,
    /// Revision that this node had applied before the socket was opened. Connections that joined later are newer.
    pub(in crate::gateway) opened_at: Revision,
    /// The agent stated the current protocol, so the connection waits for its `hello`.
    pub(in crate::gateway) expects_hello: bool,
    pub(in crate::gateway) keys: ConnectionKeys,
}

/// Action for `socket` to execute.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "effects are executed at once, and reports are the most frequent"
)]
pub(in crate::gateway) enum Effect {
    /// Propose `AgentConnected`, then call [`Connection::on_join_result`](super::Connection::on_join_result).
    Join(JoinRequest),
    /// Propose the operation, then call `on_report_result`.
    Report {
        subject: ReportSubject,
        operation: Operation,
    },
    /// Propose `CommandSent`, then call `on_dispatch_result`.
    Dispatch {
        id: CommandId,
        run: u32,
        attempt: u32,
        epoch: Epoch,
    },
    /// Acquire a lease for the agent or queue for it, then call `on_campaign_result`.
    Campaign {
        name: LeaseName,
        candidate: CandidateId,
        ttl_ms: u64,
        resume: Option<FencingToken>,
        /// Set only for the agent's own lease.
        epoch: Option<Epoch>,
    },
    /// The campaign was granted or rejected, and the agent has been notified. Its candidate must not be withdrawn.
    CampaignEnded(LeaseName),
    /// Release a lease for the agent. `own` marks the agent's own lease.
    Release {
        name: LeaseName,
        token: FencingToken,
        own: bool,
    },
    /// Renew a lease, then call `on_renewal_result`.
    Renew {
        name: LeaseName,
        token: FencingToken,
        seq: Option<u64>,
    },
    /// Keep the state of the agent's disk for metrics and the API.
    RecordDisk(DiskReport),
    /// Send a text frame.
    Send(String),
    /// Send a WebSocket ping.
    Ping,
    /// Close the socket. No effect follows this one.
    Close { code: u16, reason: String },
}

/// Content of an `AgentConnected` operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::gateway) struct JoinRequest {
    pub(in crate::gateway) replica: ReplicaName,
    pub(in crate::gateway) protocol: Protocol,
    pub(in crate::gateway) stale_ms: u64,
    pub(in crate::gateway) runtime_id: String,
    pub(in crate::gateway) boot_id: String,
    pub(in crate::gateway) boots: Vec<String>,
    /// Sessions on the agent, or `None` if its protocol does not report them.
    pub(in crate::gateway) sessions: Option<Vec<ReportedSession>>,
    /// Token of the agent's own lease, if the replica claims to hold it.
    pub(in crate::gateway) holds: Option<FencingToken>,
    pub(in crate::gateway) registration: Option<Box<RegisterAgent>>,
    /// Key of the previous connection of this process.
    pub(in crate::gateway) key: Option<ConnectionKey>,
    /// Connections that joined after this revision are not superseded; the join is rejected instead.
    pub(in crate::gateway) since: Revision,
}

impl JoinRequest {
    /// Returns the operation to propose. `at` is the process in which the replica waits for leases. The ids of commands
    /// that the join creates are derived from `seed`.
    pub(in crate::gateway) fn operation(
        self,
        params: &ConnectionParams,
        at: WaiterLocation,
        seed: CommandId,
    ) -> Operation {
        Operation::AgentConnected(AgentConnected {
            agent: params.agent.clone(),
            replica: self.replica,
            since: self.since,
            node: params.node,
            address: params.address.clone(),
            token: params.token.clone(),
            protocol: self.protocol.version(),
            stale_ms: self.stale_ms,
            runtime_id: self.runtime_id,
            boot_id: self.boot_id,
            boots: self.boots,
            registration: self.registration,
            holds: self.holds,
            at,
            sessions: self.sessions,
            command_seed: seed,
        })
    }
}

/// Result of a join.
#[derive(Debug)]
pub(in crate::gateway) enum JoinResult {
    /// The connection joined under this epoch.
    Accepted {
        epoch: Epoch,
        token: Option<FencingToken>,
    },
    /// The state rejected the join.
    Rejected(Rejection),
    /// The cluster did not decide in time.
    Unavailable(String),
}

/// The frames that an agent speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::gateway) enum Protocol {
    Regent,
    StreamSpace,
}

impl Protocol {
    /// Returns the number in the record of a connection.
    fn version(self) -> u32 {
        match self {
            Self::Regent => regent_types::frame::PROTOCOL,
            Self::StreamSpace => 2,
        }
    }
}
