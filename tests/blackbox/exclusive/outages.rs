//! Agents or nodes fail while the machine of a session works. Its program runs on, or stops and starts again in place.

use std::time::Duration;

use regent_harness::copies::uptime;
use regent_harness::network::Cut;
use regent_harness::{eventually, send, until};
use regent_types::agent::AgentStatus;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, Nodes, Pair, SHORT, runs};
use crate::process::Frozen;

/// Default of `--host-timeout`, and a margin for the actions that follow it.
const PAST_DEFAULT_TIMEOUT: Duration = Duration::from_secs(65);

#[tokio::test]
async fn restarted_agent_continues_to_renew_the_lease() {
    let Some(fleet) = Fleet::start(2, Nodes::One).await else {
        return;
    };
    let pair = with_all_policies(&fleet, &["--host-timeout", "15s"]).await;
    send(pair.first.agent(), Signal::KILL);
    pair.first.start_agent();
    assert_uninterrupted(&fleet, &POLICIES, Duration::from_secs(16)).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn programs_survive_23_s_without_their_agent() {
    let Some(fleet) = Fleet::start(2, Nodes::One).await else {
        return;
    };
    let pair = with_all_policies(&fleet, &[]).await;
    send(pair.first.agent(), Signal::KILL);
    sleep(Duration::from_secs(23)).await;
    pair.first.start_agent();
    assert_uninterrupted(&fleet, &POLICIES, PAST_DEFAULT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn programs_survive_a_change_of_replica() {
    let Some(fleet) = Fleet::start(2, Nodes::One).await else {
        return;
    };
    let pair = with_all_policies(&fleet, &["--replica", "one"]).await;
    let second = pair
        .first
        .command
        .iter()
        .map(|word| if word == "one" { "two" } else { word });
    fleet
        .dev
        .spawn("two", &second.map(str::to_owned).collect::<Vec<_>>());
    eventually("the second replica", async || {
        (fleet.client.agent(&pair.first.id).await.ok()?.replicas.len() == 2).then_some(())
    })
    .await;
    send(pair.first.agent(), Signal::KILL);
    assert_uninterrupted(&fleet, &POLICIES, PAST_DEFAULT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn programs_survive_a_frozen_node() {
    let Some(fleet) = Fleet::start(2, Nodes::Three).await else {
        return;
    };
    let _pair = with_all_policies(&fleet, &[]).await;
    // One of them is the leader, and one has the connection of the agent.
    for node in &fleet.dev.file.nodes {
        let _frozen = Frozen::new(node.pid);
        sleep(PAST_DEFAULT_TIMEOUT).await;
    }
    assert_uninterrupted(&fleet, &POLICIES, Duration::ZERO).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn programs_survive_30_s_without_a_quorum() {
    let Some(fleet) = Fleet::start(2, Nodes::Three).await else {
        return;
    };
    let _pair = with_all_policies(&fleet, &[]).await;
    without_quorum(&fleet, sleep(Duration::from_secs(30))).await;
    assert_uninterrupted(&fleet, &POLICIES, PAST_DEFAULT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn only_exclusive_restarts_after_120_s_without_a_quorum() {
    let Some(fleet) = Fleet::start(2, Nodes::Three).await else {
        return;
    };
    let pair = with_all_policies(&fleet, &[]).await;
    without_quorum(&fleet, async {
        sleep(Duration::from_mins(2)).await;
        assert_eq!(pair.first.watchdog(), None);
    })
    .await;
    assert_uninterrupted(&fleet, &POLICIES[1..], PAST_DEFAULT_TIMEOUT).await;
    let session = pair.runs(|_| true).await;
    assert_eq!((session.generation, fleet.copies.of(&pair.case).len()), (2, 2));
    assert_eq!(session.agent_id.as_ref(), Some(&pair.first.id));
}

#[tokio::test]
async fn only_exclusive_stops_without_a_quorum() {
    let Some(fleet) = Fleet::start(2, Nodes::Three).await else {
        return;
    };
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
async fn nothing_moves_while_most_agents_are_offline() {
    let Some(fleet) = Fleet::start(3, Nodes::OneWithShortHeartbeats).await else {
        return;
    };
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

#[tokio::test]
#[ignore = "minutes: tests/suite failover"]
async fn nothing_moves_when_most_agents_lose_the_network() {
    let Some(fleet) = Fleet::start(3, Nodes::One).await else {
        return;
    };
    let other = fleet.machine("other", &[], Vec::new()).await;
    let pair = with_all_policies(&fleet, &[]).await;
    other.cut(Cut::Both);
    pair.first.cut(Cut::Both);
    assert_nothing_moves(&pair, PAST_DEFAULT_TIMEOUT).await;
}

/// Names of the sessions of [`with_all_policies`].
const POLICIES: [&str; 3] = ["exclusive", "replace", "wait"];

/// Returns a pair with a running session for each policy. The spare agent would accept them.
async fn with_all_policies<'a>(fleet: &'a Fleet, flags: &[&str]) -> Pair<'a> {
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
async fn without_quorum(fleet: &Fleet, outage: impl Future) {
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
async fn assert_uninterrupted(fleet: &Fleet, sessions: &[&str], time: Duration) {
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
async fn assert_nothing_moves(pair: &Pair<'_>, time: Duration) {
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
