//! The handle that each endpoint of a node has.

use std::sync::Arc;

use regent_raft::ReadError;
use regent_state::{Operation, Request};
use regent_types::NodeId;
use tokio_util::sync::CancellationToken;

use crate::auth::rate_limit::RequestLimiter;
use crate::browser_access::BrowserEndpoint;
use crate::cluster::{ClusterError, ClusterHandle};
use crate::leader::client::LeaderClient;
use crate::options::Options;
use crate::replica::{Node, Proposed, View};

/// Lets a handler authenticate its caller, and read and write the state. Cheap to clone.
#[derive(Clone)]
pub struct Api(Arc<Parts>);

struct Parts {
    cluster: ClusterHandle,
    options: Arc<Options>,
    browsers: BrowserEndpoint,
    rates: RequestLimiter,
    stopping: CancellationToken,
}

impl Api {
    pub fn new(
        cluster: ClusterHandle,
        options: Arc<Options>,
        browsers: BrowserEndpoint,
        stopping: CancellationToken,
    ) -> Self {
        Self(Arc::new(Parts {
            rates: RequestLimiter::new(options.limits.requests_per_second),
            cluster,
            options,
            browsers,
            stopping,
        }))
    }

    pub(crate) fn cluster(&self) -> &ClusterHandle {
        &self.0.cluster
    }

    pub fn node(&self) -> &Node {
        self.0.cluster.node()
    }

    /// Returns the id of this node.
    pub fn id(&self) -> NodeId {
        self.0.cluster.id()
    }

    pub fn leader(&self) -> &LeaderClient {
        self.0.cluster.leader()
    }

    /// See [`ClusterHandle::read`].
    pub async fn read(&self) -> Result<View, ReadError> {
        self.0.cluster.read().await
    }

    /// See [`ClusterHandle::propose`].
    pub async fn propose(&self, request: Request) -> Result<Proposed, ClusterError> {
        self.0.cluster.propose(request).await
    }

    /// See [`ClusterHandle::propose_own`].
    pub async fn propose_own(&self, operation: Operation) -> Result<Proposed, ClusterError> {
        self.0.cluster.propose_own(operation).await
    }

    pub fn options(&self) -> &Options {
        &self.0.options
    }

    /// Returns the names under which browsers reach this node.
    pub fn browsers(&self) -> &BrowserEndpoint {
        &self.0.browsers
    }

    pub(crate) fn request_limiter(&self) -> &RequestLimiter {
        &self.0.rates
    }

    /// Cancelled when the HTTP server stops. Long-lived responses, such as event streams, end then.
    pub fn stopping(&self) -> &CancellationToken {
        &self.0.stopping
    }
}
