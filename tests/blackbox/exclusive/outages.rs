//! Agents or nodes fail while the machine of a session works. Its program runs on, or stops and starts again in place.

use std::time::Duration;

use regent_harness::copies::uptime;
use regent_harness::network::Cut;
use regent_harness::{send, until};
use regent_types::agent::AgentStatus;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, Nodes, Pair, SHORT, runs};

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn restarted_agent_continues_to_renew_the_lease() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let pair = with_all_policies(&fleet, &["--host-timeout", "15s"]).await;
    send(pair.first.agent(), Signal::KILL);
    pair.first.start_agent();
    assert_uninterrupted(&fleet, &POLICIES, Duration::from_secs(16)).await;
}

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn only_exclusive_stops_without_a_quorum() {
    let fleet = Fleet::start(2, Nodes::Three).await;
    let pair = fleet.pair("exclusive", SHORT).await;
    pair.create("wait", json!({})).await;
    let before = pair.create_exclusive().await;
    let stop = until("the watchdog to end", || {
        pair.first.watchdog().is_none().then_some(())
    });
    without_quorum(&fleet, stop).await;
    pair.runs(|session| session.generation > before.generation).await;
    assert_uninterrupted(&fleet, &["wait"], Duration::ZERO).await;
}

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn nothing_moves_while_most_agents_are_offline() {
    let fleet = Fleet::start(3, Nodes::OneWithShortHeartbeats).await;
    let other = fleet.machine("other", &[], Vec::new()).await;
    send(other.agent(), Signal::KILL);
    let pair = fleet.pair("exclusive", SHORT).await;
    pair.create("replace", json!({ "onHostLost": "replace" })).await;
    pair.create_exclusive().await;
    other.becomes(AgentStatus::Offline).await;
    pair.first.cut(Cut::Both);
    pair.allow_move().await;
    assert_nothing_moves(&pair, Duration::from_secs(7)).await;
}

/// Names of the sessions of [`with_all_policies`].
pub(crate) const POLICIES: [&str; 3] = ["exclusive", "replace", "wait"];

/// Returns a pair with a running session for each policy. The spare agent would accept them.
pub(crate) async fn with_all_policies<'a>(fleet: &'a Fleet, flags: &[&str]) -> Pair<'a> {
    let pair = fleet.pair("exclusive", flags).await;
    tokio::join!(
        pair.create_exclusive(),
        pair.create("replace", json!({ "onHostLost": "replace" })),
        pair.create("wait", json!({})),
    );
    pair.allow_move().await;
    pair
}

/// Kills two nodes, and starts them again after `outage`.
pub(crate) async fn without_quorum(fleet: &Fleet, outage: impl Future) {
    let nodes = &fleet.dev.file.nodes[..2];
    for (index, node) in nodes.iter().enumerate() {
        send(node.pid, Signal::KILL);
        fleet.dev.reap(&format!("node-{index}"));
    }
    outage.await;
    for (index, node) in nodes.iter().enumerate() {
        fleet.dev.spawn(&format!("node-{index}"), &node.command);
    }
}

/// Checks that the first copies of these sessions still run after this time.
pub(crate) async fn assert_uninterrupted(fleet: &Fleet, sessions: &[&str], time: Duration) {
    let end = uptime() + time;
    for name in sessions {
        fleet.copies.runs_at(name, end).await;
        let session = runs(&fleet.client, &fleet.copies, name, |session| {
            !session.agent_offline
        })
        .await;
        let copies = fleet.copies.of(name);
        assert_eq!(
            (session.generation, copies.len()),
            (1, 1),
            "{session:#?} {copies:#?}"
        );
    }
}

/// Checks that no session leaves the first agent while it is offline for this time, and that all run there afterwards.
pub(crate) async fn assert_nothing_moves(pair: &Pair<'_>, time: Duration) {
    let (client, copies) = (&pair.fleet.client, &pair.fleet.copies);
    pair.first.becomes(AgentStatus::Offline).await;
    sleep(time).await;
    until("the watchdog to end", || {
        pair.first.watchdog().is_none().then_some(())
    })
    .await;
    for name in &POLICIES[..2] {
        let session = client.session(&name.parse().unwrap()).await.unwrap();
        assert_ne!(session.agent_id.as_ref(), Some(&pair.spare.id), "{session:#?}");
    }
    pair.first.heal();
    for name in &POLICIES[..2] {
        let session = runs(client, copies, name, |session| !session.agent_offline).await;
        assert_eq!(session.agent_id.as_ref(), Some(&pair.first.id), "{session:#?}");
    }
}
