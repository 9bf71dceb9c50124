//! Decides whether a session without visitors is idle, or computes.
//!
//! When its idle timeout ends, the leader lets its agent measure it. Computing counts as a use, so the timeout begins again, and
//! nothing is written to the log. A session that its agent cannot measure at all is idle.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_node::cluster::ClusterHandle;
use regent_session_streams::relay::broker::StreamBroker;
use regent_session_streams::relay::usage;
use regent_state::operation::SessionOperation;
use regent_state::record::Session;
use regent_state::{DueOperation, Operation};
use regent_types::{Code, SessionName};
use tokio_util::task::AbortOnDropHandle;

/// Measurements of a second each. Their mean is not moved much by a health check or a short wait for input.
const SAMPLES: u64 = 3;
/// CPU from which a session computes, in thousandths of a core.
const BUSY_CPU: u64 = 50;
/// Time from which a failed measurement counts as a timeout. An agent that cannot measure says so at once.
const SLOW_ANSWER: Duration = Duration::from_secs(5);
/// Sessions that are measured at the same time. The others wait.
const MAX_CHECKS: usize = 64;

/// The checks in flight.
pub(super) struct IdleChecks {
    cluster: ClusterHandle,
    broker: StreamBroker,
    tasks: BTreeMap<SessionName, AbortOnDropHandle<()>>,
}

impl IdleChecks {
    pub(super) fn new(cluster: ClusterHandle, broker: StreamBroker) -> Self {
        Self {
            cluster,
            broker,
            tasks: BTreeMap::new(),
        }
    }

    pub(super) fn remove_finished(&mut self) {
        self.tasks.retain(|_, task| !task.is_finished());
    }

    /// Returns true unless the session is being checked, or too many others are.
    pub(super) fn admits(&self, session: &SessionName) -> bool {
        self.tasks.len() < MAX_CHECKS && !self.tasks.contains_key(session)
    }

    /// Takes the hibernations out of the due operations. Each is proposed after its check.
    pub(super) fn take_over(&mut self, operations: &mut Vec<DueOperation>) {
        operations.retain(|due| {
            let Operation::HibernateSession(request) = &due.operation else {
                return true;
            };
            if self.admits(&request.name) {
                let task = tokio::spawn(hibernate_if_idle(
                    self.cluster.clone(),
                    self.broker.clone(),
                    request.clone(),
                ));
                self.tasks
                    .insert(request.name.clone(), AbortOnDropHandle::new(task));
            }
            false
        });
    }
}

/// After a failure, the hibernation stays due.
async fn hibernate_if_idle(cluster: ClusterHandle, broker: StreamBroker, request: SessionOperation) {
    let names = [request.name.clone()];
    let last_use = async || cluster.leader().last_activity(&names).await.ok();
    let Some(session) = cluster.node().view().state.session(&request.name).cloned() else {
        return;
    };
    let before = last_use().await;
    if may_compute(&cluster, &broker, &session).await {
        let _ = cluster.leader().touch(names.to_vec()).await;
        return;
    }

    // A visitor may have arrived during the measurement.
    if before.is_none() || last_use().await != before {
        return;
    }
    match cluster.propose_own(Operation::HibernateSession(request)).await {
        Ok(_) => metrics::counter!("regent_reconciler_actions_total").increment(1),
        Err(error) => {
            tracing::debug!(session = %session.name, %error, "failed to hibernate an idle session; retrying");
        }
    }
}

async fn may_compute(cluster: &ClusterHandle, broker: &StreamBroker, session: &Session) -> bool {
    let epoch = || {
        Some(
            cluster
                .node()
                .view()
                .state
                .agent(session.agent.as_ref()?)?
                .leading()?
                .epoch,
        )
    };
    let connection = epoch();
    let mut total: u64 = 0;
    for _ in 0..SAMPLES {
        let began = Instant::now();
        match usage::measure(broker, session).await {
            Ok(usage) => total = total.saturating_add(usage.cpu_millis),
            // The computation itself can keep a machine from answering in time.
            Err(problem) if problem.code == Code::Busy || began.elapsed() >= SLOW_ANSWER => return true,
            // The restart of an agent must not interrupt a computation.
            Err(_) => return connection.is_none() || epoch() != connection,
        }
    }
    // A low limit keeps even a busy program below the threshold.
    total / SAMPLES >= BUSY_CPU.min((session.options.cpu * 4).div_ceil(5))
}
