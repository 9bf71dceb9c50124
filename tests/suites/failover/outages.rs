//! Outages of agents and nodes with the default timeouts. [`crate::exclusive::outages`] has cases with short ones.

use std::time::Duration;

use regent_harness::network::Cut;
use regent_harness::{eventually, send};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::exclusive::fleet::{Fleet, Nodes};
use crate::exclusive::outages::{
    POLICIES, assert_nothing_moves, assert_uninterrupted, with_all_policies, without_quorum,
};
use crate::process::Frozen;

/// Default of `--host-timeout`, and a margin for the actions that follow it.
const PAST_DEFAULT_TIMEOUT: Duration = Duration::from_secs(65);

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn programs_survive_23_s_without_their_agent() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let pair = with_all_policies(&fleet, &[]).await;
    send(pair.first.agent(), Signal::KILL);
    sleep(Duration::from_secs(23)).await;
    pair.first.start_agent();
    assert_uninterrupted(&fleet, &POLICIES, PAST_DEFAULT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn programs_survive_a_change_of_replica() {
    let fleet = Fleet::start(2, Nodes::One).await;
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
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn programs_survive_a_frozen_node() {
    let fleet = Fleet::start(2, Nodes::Three).await;
    let _pair = with_all_policies(&fleet, &[]).await;
    // One of them is the leader, and one has the connection of the agent.
    for node in &fleet.dev.file.nodes {
        let _frozen = Frozen::new(node.pid);
        sleep(PAST_DEFAULT_TIMEOUT).await;
    }
    assert_uninterrupted(&fleet, &POLICIES, Duration::ZERO).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn programs_survive_30_s_without_a_quorum() {
    let fleet = Fleet::start(2, Nodes::Three).await;
    let _pair = with_all_policies(&fleet, &[]).await;
    without_quorum(&fleet, sleep(Duration::from_secs(30))).await;
    assert_uninterrupted(&fleet, &POLICIES, PAST_DEFAULT_TIMEOUT).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn only_exclusive_restarts_after_120_s_without_a_quorum() {
    let fleet = Fleet::start(2, Nodes::Three).await;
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
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn nothing_moves_when_most_agents_lose_the_network() {
    let fleet = Fleet::start(3, Nodes::One).await;
    let other = fleet.machine("other", &[], Vec::new()).await;
    let pair = with_all_policies(&fleet, &[]).await;
    other.cut(Cut::Both);
    pair.first.cut(Cut::Both);
    assert_nothing_moves(&pair, PAST_DEFAULT_TIMEOUT).await;
}
