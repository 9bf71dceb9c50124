//! Deletions, drains, revocations and reused names wait for the end of an exclusive session's old copy.

use regent_harness::eventually;
use regent_harness::network::Cut;
use regent_types::agent::DrainAgent;
use serde_json::json;

use crate::exclusive::fleet::{Fleet, Nodes, Pair, SHORT};
use crate::exclusive::operators::without_agent;

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh failover"]
async fn delete_drain_revoke_and_name_reuse_wait() {
    let fleet = Fleet::start(12, Nodes::One).await;
    tokio::join!(
        deleted(&fleet),
        drained(&fleet, "drained", None),
        drained(&fleet, "drained-cut", Some(Cut::Both)),
        revoked(&fleet),
        name_reused(&fleet, "reused", false),
        name_reused(&fleet, "reused-deleted", true),
    );
}

async fn deleted(fleet: &Fleet) {
    let pair = with_session(fleet, "deleted", SHORT).await;
    fleet.client.delete_agent(&pair.first.id, true).await.unwrap();
    pair.moves().await;
}

async fn drained(fleet: &Fleet, case: &str, cut: Option<Cut>) {
    let pair = with_session(fleet, case, SHORT).await;
    if let Some(cut) = cut {
        pair.first.cut(cut);
    }
    fleet
        .client
        .drain_agent(&pair.first.id, &DrainAgent::default())
        .await
        .unwrap();
    pair.moves().await;
}

async fn revoked(fleet: &Fleet) {
    let pair = with_session(fleet, "revoked", SHORT).await;
    pair.first.cut(Cut::Both);
    fleet.client.cordon_agent(&pair.first.id).await.unwrap();
    fleet
        .client
        .force_release_lease(&pair.first.lease(), None)
        .await
        .unwrap();
    pair.moves().await;
}

/// The session is stopped while its agent is away, and ends when an operator gives up the agent.
async fn name_reused(fleet: &Fleet, case: &str, is_deleted: bool) {
    let (pair, client) = (
        without_agent(fleet, case, &["--host-timeout", "15s"]).await,
        &fleet.client,
    );
    client.delete_session(&case.parse().unwrap()).await.unwrap();
    if is_deleted {
        client.delete_agent(&pair.first.id, true).await.unwrap();
    } else {
        client.declare_agent_lost(&pair.first.id, false).await.unwrap();
    }
    let request = pair.request(case, json!({ "exclusive": true }));
    eventually("the name to be free", async || {
        client.create_session(&request).await.ok()
    })
    .await;
    pair.moves().await;
}

/// Returns a pair whose exclusive session runs and is free to move.
async fn with_session<'a>(fleet: &'a Fleet, case: &str, flags: &[&str]) -> Pair<'a> {
    let pair = fleet.pair(case, flags).await;
    pair.create_exclusive().await;
    pair.allow_move().await;
    pair
}
