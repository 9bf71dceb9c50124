//! Sets cluster time to the wall clocks of the nodes if it differs much, for example after downtime of the whole cluster.

use std::time::Duration;

use regent_node::cluster::ClusterHandle;
use regent_state::Operation;
use tokio::time::{MissedTickBehavior, interval};

/// Interval between checks. After a restart of all nodes, an expired token may be accepted for this long.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Corrects the time while this node leads.
pub(crate) async fn run(cluster: ClusterHandle) {
    let mut tick = interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(offset_ms) = cluster.node().time_correction() else {
            continue;
        };
        match cluster.propose_own(Operation::CorrectTime { offset_ms }).await {
            Ok(_) => tracing::info!(offset_ms, "corrected cluster time to the clocks of the nodes"),
            Err(error) => tracing::debug!(%error, "failed to correct cluster time; retrying"),
        }
    }
}
