//! Everything that the handlers of REST requests and agent connections need.

use std::sync::Arc;

use regent_raft::ReadError;
use regent_state::{Operation, Request};
use regent_types::NodeId;
use tokio_util::sync::CancellationToken;

use crate::agents::registry::ConnectionRegistry;
use crate::agents::work_watch::WorkWatch;
use crate::auth::rate_limit::RequestLimiter;
use crate::browser_access::BrowserEndpoint;
use crate::cluster::{ClusterError, ClusterHandle};
use crate::history::MetricHistory;
use crate::leader::client::LeaderClient;
use crate::leases::keepalive::KeepaliveBatcher;
use crate::leases::waiters::LeaseWaiters;
use crate::membership::node_info_cache::NodeInfoCache;
use crate::options::Options;
use crate::problems::{NodeProblems, ProblemTracker};
use crate::readiness::Readiness;
use crate::relay::broker::StreamBroker;
use crate::relay::clients::StreamClients;
use crate::replica::{Node, Proposed, View};
use crate::sign_in::Providers;
use crate::stores::HomeStore;

/// Shared state of the handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AppState {
    parts: Arc<AppParts>,
}

/// The parts of a node that handlers use.
pub(crate) struct AppParts {
    pub(crate) cluster: ClusterHandle,
    pub(crate) options: Arc<Options>,
    pub(crate) browsers: BrowserEndpoint,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) leader: LeaderClient,
    pub(crate) keepalives: KeepaliveBatcher,
    pub(crate) waiters: LeaseWaiters,
    pub(crate) registry: ConnectionRegistry,
    pub(crate) node_info: NodeInfoCache,
    pub(crate) problems: ProblemTracker,
    pub(crate) node_problems: NodeProblems,
    pub(crate) history: MetricHistory,
    pub(crate) streams: StreamBroker,
    pub(crate) stream_clients: StreamClients,
    pub(crate) rates: RequestLimiter,
    pub(crate) providers: Providers,
    pub(crate) home_store: Option<Arc<HomeStore>>,
    pub(crate) work_watch: WorkWatch,
    /// Cancelled when the HTTP server stops.
    pub(crate) http_stop: CancellationToken,
}

impl AppState {
    pub(crate) fn new(parts: AppParts) -> Self {
        Self {
            parts: Arc::new(parts),
        }
    }

    pub(crate) fn node(&self) -> &Node {
        self.parts.cluster.node()
    }

    /// Returns the id of this node.
    pub(crate) fn id(&self) -> NodeId {
        self.parts.cluster.id()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.parts.options
    }

    /// See [`ClusterHandle::read`].
    pub(crate) async fn read(&self) -> Result<View, ReadError> {
        self.parts.cluster.read().await
    }

    /// See [`ClusterHandle::propose`].
    pub(crate) async fn propose(&self, request: Request) -> Result<Proposed, ClusterError> {
        self.parts.cluster.propose(request).await
    }

    /// See [`ClusterHandle::propose_own`].
    pub(crate) async fn propose_own(&self, operation: Operation) -> Result<Proposed, ClusterError> {
        self.parts.cluster.propose_own(operation).await
    }

    pub(crate) fn cluster(&self) -> &ClusterHandle {
        &self.parts.cluster
    }

    pub(crate) fn browsers(&self) -> &BrowserEndpoint {
        &self.parts.browsers
    }

    pub(crate) fn readiness(&self) -> &Readiness {
        &self.parts.readiness
    }

    /// Returns the client for requests to the leader.
    pub(crate) fn leader(&self) -> &LeaderClient {
        &self.parts.leader
    }

    /// Returns the batcher for lease renewals.
    pub(crate) fn keepalives(&self) -> &KeepaliveBatcher {
        &self.parts.keepalives
    }

    /// Returns the lease candidates that wait at this node.
    pub(crate) fn waiters(&self) -> &LeaseWaiters {
        &self.parts.waiters
    }

    /// Returns the agent connections of this node.
    pub(crate) fn registry(&self) -> &ConnectionRegistry {
        &self.parts.registry
    }

    pub(crate) fn node_info(&self) -> &NodeInfoCache {
        &self.parts.node_info
    }

    pub(crate) fn problems(&self) -> &ProblemTracker {
        &self.parts.problems
    }

    pub(crate) fn node_problems(&self) -> &NodeProblems {
        &self.parts.node_problems
    }

    /// Returns the metrics of the last hour.
    pub(crate) fn history(&self) -> &MetricHistory {
        &self.parts.history
    }

    /// Returns the broker that opens streams to sessions.
    pub(crate) fn streams(&self) -> &StreamBroker {
        &self.parts.streams
    }

    /// Returns the clients that are connected to sessions.
    pub(crate) fn stream_clients(&self) -> &StreamClients {
        &self.parts.stream_clients
    }

    /// Returns the identity providers with their caches.
    pub(crate) fn providers(&self) -> &Providers {
        &self.parts.providers
    }

    pub(crate) fn home_store(&self) -> Option<&HomeStore> {
        self.parts.home_store.as_deref()
    }

    pub(crate) fn work_watch(&self) -> &WorkWatch {
        &self.parts.work_watch
    }

    pub(crate) fn request_limiter(&self) -> &RequestLimiter {
        &self.parts.rates
    }

    /// Cancelled when the HTTP server stops. Long-lived responses, such as event streams, end then.
    pub(crate) fn stopping(&self) -> &CancellationToken {
        &self.parts.http_stop
    }
}
