//! Tests of reads that wait for a change of a session or for the end of a drain.

use std::time::{Duration, Instant};

use regent_harness::wire::HttpResponse;
use serde_json::{Value, json};

use crate::harness::Node;

fn changed_after(response: &HttpResponse) -> String {
    format!("changedAfter={}", response.header("x-regent-index"))
}

/// Checks that the node holds a read until `change`, and returns its record.
async fn woken_by(node: &Node, path: &str, query: &str, change: impl AsyncFnOnce()) -> Value {
    let long = format!("{path}?wait=5m&{query}");
    let (woken, ()) = tokio::join!(node.get(&long), async {
        let asked_at = Instant::now();
        node.get(&format!("{path}?wait=100ms&{query}")).await.is(200);
        assert!(
            asked_at.elapsed() >= Duration::from_millis(100),
            "the read was not held"
        );
        change().await;
    });
    woken.ok(200)
}

#[tokio::test]
async fn session_wakes_its_readers_at_a_change_and_at_its_end() {
    let node = Node::start().await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let path = format!("sessions/{}", node.create_session().await);
    agent.work(json!({})).await;
    node.until(&path, "running", |session| session["state"] == "running")
        .await;

    let seen = changed_after(&node.get(&path).await);
    // The agent's record changes too, which must not wake the reader.
    node.post("agents/a/cordon", json!({})).await.is(200);
    let tag = async || drop(node.patch(&path, json!({ "tags": ["new"] })).await.is(200));
    assert_eq!(woken_by(&node, &path, &seen, tag).await["tags"], json!(["new"]));

    let end = async || {
        node.delete(&path).await.is(202);
        agent.work(json!({})).await;
    };
    assert_eq!(woken_by(&node, &path, "", end).await["state"], "terminated");
}

#[tokio::test]
async fn return_of_its_agent_is_a_change_of_a_session() {
    let node = Node::start().await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let name = node.create_session().await;
    let path = format!("sessions/{name}");
    let start = agent.work(json!({})).await;
    node.until(&path, "running", |session| session["state"] == "running")
        .await;
    agent.close().await;
    node.until(&path, "offline", |session| session["agentOffline"] == true)
        .await;

    let seen = changed_after(&node.get(&path).await);
    let generation = &start["payload"]["generation"];
    let running =
        json!([{ "sessionId": name, "state": "running", "generation": generation, "token": start["token"] }]);
    let mut returned = None;
    let reconnect = async || returned = Some(node.agent_with("a", running).await);
    assert_eq!(
        woken_by(&node, &path, &seen, reconnect).await["agentOffline"],
        false
    );
}

#[tokio::test]
async fn drain_wakes_its_readers_at_its_end() {
    let node = Node::start().await;
    node.register("a").await;
    let mut agent = node.agent("a").await;
    let session = format!("sessions/{}", node.create_session().await);
    agent.work(json!({})).await;
    assert!(node.get("agents/a?wait=5m").await.ok(200)["drain"].is_null());

    node.post("agents/a/drain", json!({})).await.is(200);
    let end = async || {
        node.delete(&format!("{session}?erase=true")).await.is(202);
        agent.work(json!({})).await;
    };
    assert_eq!(
        woken_by(&node, "agents/a", "", end).await["drain"]["complete"],
        true
    );
}

/// The length of a wait would tell when a record changes.
#[tokio::test]
async fn stranger_is_refused_without_a_wait() {
    let node = Node::start().await;
    let _agent = node.idle_agent("a").await;
    let session = node.create_session().await;
    node.post("agents/a/drain", json!({})).await.is(200);
    let stranger = node.user("alice", "user").await;
    for path in [
        format!("sessions/{session}"),
        "agents/a".to_owned(),
        "homes/demo".to_owned(),
    ] {
        let owner = if path.starts_with("homes") {
            "&user=admin"
        } else {
            ""
        };
        stranger
            .get(&format!("{path}?wait=5m{owner}"))
            .await
            .problem(403, "forbidden");
    }
}
