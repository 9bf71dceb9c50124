//! Tests when the leader wants to correct cluster time. All wall clocks are right.

use std::time::Duration;

use regent_harness::until;
use tokio::time::{Instant, sleep};

use crate::support::{CONDITION_TIMEOUT, Cluster};

/// Time is corrected from a difference of one second.
const DOWNTIME: Duration = Duration::from_secs(2);
/// Long enough for the followers to close their connections. Otherwise a current report directly follows the delayed one.
const DELAY: Duration = Duration::from_millis(5_250);

fn correction(cluster: &Cluster) -> Option<i64> {
    cluster
        .nodes
        .values()
        .find_map(regent_raft::Node::time_correction)
}

#[tokio::test(flavor = "multi_thread")]
async fn downtime_of_all_nodes_is_caught_up() {
    let mut cluster = Cluster::start().await;
    for id in 1..=3 {
        cluster.stop_node(id).await;
    }
    sleep(DOWNTIME).await;
    for id in 1..=3 {
        cluster.start_node(id).await;
    }
    let offset_ms = until("a correction", || correction(&cluster)).await;
    assert!(offset_ms > 1_000, "{offset_ms}");
}

/// Regression: after a partition, the leader took the delayed reports of both followers for their current clocks.
#[tokio::test(flavor = "multi_thread")]
async fn delayed_reports_do_not_set_time_back() {
    let mut cluster = Cluster::plan().await;
    // Keeps the leader.
    cluster.timing.election_timeout = CONDITION_TIMEOUT;
    cluster.launch().await;
    cluster.connected().await;
    cluster.delay_requests_to(cluster.leader().await);
    sleep(DELAY).await;
    cluster.heal();
    let healed = Instant::now();
    while healed.elapsed() < Duration::from_secs(1) {
        assert!(correction(&cluster).is_none_or(|offset_ms| offset_ms > 0));
        sleep(Duration::from_millis(10)).await;
    }
}
