//! Operators and users take an exclusive session from a machine on which it still runs. The next copy waits for its end.

use regent_harness::send;
use regent_types::agent::AgentStatus;
use rustix::process::Signal;

use super::fleet::{Fleet, Nodes, Pair, SHORT};

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn agent_lost_waits_unless_the_machine_is_off() {
    let fleet = Fleet::start(4, Nodes::OneWithShortHeartbeats).await;
    tokio::join!(lost(&fleet), powered_off(&fleet));
}

async fn lost(fleet: &Fleet) {
    let pair = without_agent(fleet, "lost", SHORT).await;
    fleet.dev.cli_output(&["agent", "lost", pair.first.id.as_str()]);
    pair.moves().await;
}

async fn powered_off(fleet: &Fleet) {
    // The lease outlasts the test.
    let pair = without_agent(fleet, "off", &["--host-timeout", "1h"]).await;
    pair.first.power_off();
    let id = pair.first.id.as_str();
    fleet.dev.cli_output(&["agent", "lost", id]);
    let waiting = fleet.client.session(&"off".parse().unwrap()).await.unwrap();
    assert!(waiting.reason.contains("waiting for the expiry"), "{waiting:?}");
    let status = fleet.dev.cli_output(&["cluster", "status"]);
    assert!(status.contains("session_without_agent"), "{status}");
    fleet.dev.cli_output(&["agent", "lost", id, "--powered-off"]);
    pair.moves().await;
}

/// Returns a pair whose exclusive session runs and is free to move. Its first agent is offline.
pub(crate) async fn without_agent<'a>(fleet: &'a Fleet, case: &str, flags: &[&str]) -> Pair<'a> {
    let pair = fleet.pair(case, flags).await;
    pair.create_exclusive().await;
    send(pair.first.agent(), Signal::KILL);
    pair.allow_move().await;
    pair.first.becomes(AgentStatus::Offline).await;
    pair
}
