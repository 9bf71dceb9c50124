//! Decides whether this node can serve requests, for `/readyz` and load balancers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use regent_raft::Health;
use regent_state::{Caller, Operation, Request};
use regent_tls::Credentials;
use tokio::time::Instant;

use crate::cluster::ClusterHandle;

/// Timeout of the write that proves readiness, in election timeouts. Covers an election, or two of the slowest syncs.
const PROBE_TIMEOUT_FACTOR: u32 = 4;
/// Time for which a successful write or a failed probe is reused. Bounds the writes that probes cause.
const PROBE_VALIDITY: Duration = Duration::from_secs(1);

/// Readiness of this node.
pub struct Readiness {
    cluster: ClusterHandle,
    tls: Option<Arc<Credentials>>,
    is_draining: AtomicBool,
    /// Time and error of the last failed probe. Locked during a probe, so that only one runs at a time.
    failed_probe: tokio::sync::Mutex<Option<(Instant, String)>>,
}

impl Readiness {
    pub fn new(cluster: ClusterHandle, tls: Option<Arc<Credentials>>) -> Self {
        Self {
            cluster,
            tls,
            is_draining: AtomicBool::new(false),
            failed_probe: tokio::sync::Mutex::default(),
        }
    }

    /// Makes the node report that it is not ready, because it is about to stop.
    pub fn start_draining(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    pub fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Proves with a write that the node can serve, or returns the reasons why it cannot. Skips the write after another
    /// recent one.
    pub async fn prove(&self) -> Result<(), Vec<String>> {
        self.check()?;
        let mut failed_probe = self.failed_probe.lock().await;
        if self
            .cluster
            .since_last_write()
            .is_some_and(|age| age < PROBE_VALIDITY)
        {
            return Ok(());
        }
        if let Some((failed_at, error)) = &*failed_probe
            && failed_at.elapsed() < PROBE_VALIDITY
        {
            return Err(vec![error.clone()]);
        }
        let request = Request {
            caller: Caller::Node(self.cluster.id()),
            idempotency: None,
            // Changes nothing unless old records are due for removal.
            operation: Operation::Prune,
        };
        let timeout = self.cluster.node().election_timeout() * PROBE_TIMEOUT_FACTOR;
        match self.cluster.try_propose(&request, timeout).await {
            Ok(_) => {
                *failed_probe = None;
                Ok(())
            }
            Err(error) => {
                let error = format!("a write failed: {error}");
                *failed_probe = Some((Instant::now(), error.clone()));
                Err(vec![error])
            }
        }
    }

    /// Returns the reasons why the node cannot serve, as far as it knows without a write.
    pub fn check(&self) -> Result<(), Vec<String>> {
        let mut reasons = Vec::new();
        if self.is_draining() {
            reasons.push("the node is stopping".to_owned());
        }
        if self.tls.as_ref().is_some_and(|tls| tls.has_expired()) {
            reasons.push("the node's certificate has expired".to_owned());
        }
        let node = self.cluster.node();
        let status = node.status();
        match status.health {
            Health::Serving if self.cluster.has_read() => {}
            Health::Serving => {
                reasons.push("the node is starting; it waits for a quorum to confirm a read".to_owned());
            }
            Health::Starting(what) => reasons.push(format!("the node is starting; it waits for {what}")),
            Health::NoQuorum => reasons.push("the node cannot reach a quorum".to_owned()),
            Health::NoLeader => reasons.push("the node cannot reach a leader".to_owned()),
            Health::HungDisk => reasons.push(format!(
                "the disk hangs: a sync has been running for {} s",
                status.running_sync.as_secs()
            )),
            Health::Diverged => reasons.push("the node's state differs from the majority's".to_owned()),
            Health::Stopping => reasons.push("the node is stopping".to_owned()),
            Health::Failed(reason) => reasons.push(format!("the node failed: {reason}")),
        }
        if status.leader.is_none() {
            reasons.push("no leader is known".to_owned());
        }
        if !reasons.is_empty() {
            reasons.extend(status.members.iter().filter_map(|member| {
                let error = member.handshake_error.as_ref()?;
                Some(format!("the handshake with node {} failed: {error}", member.id))
            }));
        }
        if node.view().state.cluster_id().is_none() {
            reasons.push("the cluster is not initialised yet".to_owned());
        }
        if reasons.is_empty() { Ok(()) } else { Err(reasons) }
    }
}
