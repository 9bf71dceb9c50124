//! Tests of lease queues and of watching a lease.

use std::sync::Arc;

use regent_harness::WAIT_TIMEOUT;
use regent_harness::wire::HttpResponse;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::events::Watch;
use crate::harness::Node;

const LEASE: &str = "/api/v1/leases/l";

async fn acquire(node: &Node, holder: &str) -> u64 {
    let body = json!({ "holder": holder, "ttlMs": 60_000 });
    let grant = node.post(&format!("{LEASE}/acquire"), body).await.ok(200);
    assert_eq!(grant["waited"], false);
    grant["token"].as_u64().unwrap()
}

fn request(node: &Node, holder: &str, wait_ms: u64, key: &str) -> reqwest::RequestBuilder {
    let request = node
        .request(Method::POST, &format!("{LEASE}/acquire"))
        .json(&json!({ "holder": holder, "ttlMs": 60_000, "waitMs": wait_ms }));
    if key.is_empty() {
        request
    } else {
        request.header("Idempotency-Key", key)
    }
}

fn wait(node: &Arc<Node>, holder: &str, wait_ms: u64, key: &str) -> JoinHandle<HttpResponse> {
    let (node, request) = (node.clone(), request(node, holder, wait_ms, key));
    tokio::spawn(async move { node.send(request).await })
}

async fn release(node: &Node, token: u64) {
    node.post(&format!("{LEASE}/release"), json!({ "token": token }))
        .await
        .is(200);
}

/// Waits until the queue contains these holders in this order.
async fn candidates(node: &Node, holders: &[&str]) {
    node.until(LEASE, "these candidates", |lease| {
        let candidates = lease["candidates"].as_array().cloned().unwrap_or_default();
        candidates.iter().map(|c| &c["holder"]).eq(holders)
    })
    .await;
}

#[tokio::test]
async fn candidates_are_granted_in_order() {
    let node = Arc::new(Node::start().await);
    let mut token = acquire(&node, "first").await;
    let mut waiting = Vec::new();
    let names = ["a", "b", "c"];
    for (n, name) in names.iter().enumerate() {
        waiting.push(wait(&node, name, 60_000, ""));
        candidates(&node, &names[..=n]).await;
    }
    for (n, waiter) in waiting.into_iter().enumerate() {
        release(&node, token).await;
        let grant = waiter.await.unwrap().ok(200);
        assert_eq!(
            (&grant["holder"], &grant["waited"]),
            (&json!(names[n]), &json!(true))
        );
        assert!(grant["token"].as_u64().unwrap() > token);
        token = grant["token"].as_u64().unwrap();
        // A grant after waiting takes effect with the first renewal.
        let renewed = node
            .post(&format!("{LEASE}/renew"), json!({ "token": token }))
            .await;
        assert_eq!(renewed.ok(200), json!({ "token": token, "ttlMs": 60_000 }));
        candidates(&node, &names[n + 1..]).await;
    }
    release(&node, token).await;
    node.get(LEASE).await.problem(404, "lease_not_found");
}

#[tokio::test]
async fn timed_out_wait_returns_the_holder() {
    let node = Arc::new(Node::start().await);
    let token = acquire(&node, "first").await;
    let held = wait(&node, "a", 200, "").await.unwrap();
    held.problem(409, "lease_held");
    assert_eq!(
        (&held.body["holder"], held.body["token"].as_u64()),
        (&json!("first"), Some(token))
    );
    candidates(&node, &[]).await;
    // A free lease is granted immediately, even if the request could wait.
    release(&node, token).await;
    let grant = wait(&node, "a", 60_000, "").await.unwrap().ok(200);
    assert_eq!(grant["waited"], false);
}

#[tokio::test]
#[ignore = "has short timeouts"]
async fn repeated_wait_keeps_its_place_and_its_grant() {
    let node = Arc::new(Node::start().await);
    let token = acquire(&node, "first").await;
    let first = wait(&node, "a", 300, "key-a");
    candidates(&node, &["a"]).await;
    let second = wait(&node, "b", 60_000, "key-b");
    candidates(&node, &["a", "b"]).await;
    first.await.unwrap().problem(409, "lease_held");
    let again = wait(&node, "a", 60_000, "key-a");
    candidates(&node, &["a", "b"]).await;
    release(&node, token).await;
    let grant = again.await.unwrap().ok(200);
    let once_more = wait(&node, "a", 60_000, "key-a").await.unwrap().ok(200);
    assert_eq!(
        (&once_more["token"], &once_more["waited"]),
        (&grant["token"], &json!(true))
    );
    wait(&node, "other", 60_000, "key-a")
        .await
        .unwrap()
        .problem(422, "idempotency_key_reused");
    second.abort();
}

/// A client that stops waiting must not receive the lease while its place is kept for a retry.
#[tokio::test]
#[ignore = "has short timeouts"]
async fn repeated_acquire_without_waiting_leaves_the_queue() {
    let node = Arc::new(Node::start().await);
    let token = acquire(&node, "first").await;
    let first = wait(&node, "a", 300, "key-a");
    candidates(&node, &["a"]).await;
    first.await.unwrap().problem(409, "lease_held");
    let left = node.send(request(&node, "a", 0, "key-a")).await;
    left.problem(409, "lease_held");
    assert_eq!(left.body["token"].as_u64(), Some(token));
    // Must be immediate: otherwise the place is kept for a retry for two seconds.
    let lease = node.get(LEASE).await.ok(200);
    assert_eq!(lease["candidates"], json!([]));
    // A candidate that was granted the lease in the meantime receives the grant.
    let second = wait(&node, "b", 300, "key-b");
    candidates(&node, &["b"]).await;
    second.await.unwrap().problem(409, "lease_held");
    release(&node, token).await;
    let grant = node.send(request(&node, "b", 0, "key-b")).await.ok(200);
    assert_eq!((&grant["holder"], &grant["waited"]), (&json!("b"), &json!(true)));
}

#[tokio::test]
async fn disconnected_candidate_leaves_the_queue() {
    let node = Arc::new(Node::start().await);
    let token = acquire(&node, "first").await;
    let gone = wait(&node, "gone", 60_000, "");
    candidates(&node, &["gone"]).await;
    let stays = wait(&node, "stays", 60_000, "");
    candidates(&node, &["gone", "stays"]).await;
    gone.abort();
    candidates(&node, &["stays"]).await;
    release(&node, token).await;
    assert_eq!(stays.await.unwrap().ok(200)["holder"], "stays");
}

/// A granted candidate must renew before it acts. If it does not, the next candidate must not wait for the
/// whole TTL, here one minute.
#[tokio::test]
async fn unrenewed_grant_goes_to_the_next_candidate() {
    let node = Arc::new(Node::start().await);
    let token = acquire(&node, "first").await;
    let silent = wait(&node, "silent", 60_000, "");
    candidates(&node, &["silent"]).await;
    let next = wait(&node, "next", 60_000, "");
    candidates(&node, &["silent", "next"]).await;
    release(&node, token).await;
    let lapsed = silent.await.unwrap().ok(200)["token"].as_u64().unwrap();
    let grant = next.await.unwrap().ok(200);
    assert!(grant["token"].as_u64().unwrap() > lapsed);
    // Only the first renewal makes a grant effective, and this one is too late.
    node.post(&format!("{LEASE}/renew"), json!({ "token": lapsed }))
        .await
        .problem(409, "lease_lost");
    let next = json!({ "token": grant["token"] });
    node.post(&format!("{LEASE}/renew"), next).await.is(200);
}

#[tokio::test]
async fn force_release_event_contains_caller_and_reason() {
    let node = Arc::new(Node::start().await);
    let olga = node.user("olga", "operator").await;
    let token = acquire(&node, "first").await;
    let mut events =
        Watch::open(node.request(Method::GET, "/api/v1/events?kinds=lease.force_released")).await;
    let next = wait(&node, "next", 60_000, "");
    candidates(&node, &["next"]).await;
    let path = format!("{LEASE}?reason=it%20is%20stuck");
    olga.delete(&path).await.is(200);
    let (_, event) = events.next().await;
    assert_eq!(
        (&event["by"], &event["reason"], &event["subject"]),
        (&json!("user:olga"), &json!("it is stuck"), &json!("l"))
    );
    node.post(&format!("{LEASE}/renew"), json!({ "token": token }))
        .await
        .problem(409, "lease_lost");
    assert_eq!(node.get(LEASE).await.ok(200)["holder"], "first");
    node.delete(&format!("{LEASE}?now=true")).await.is(200);
    assert_eq!(next.await.unwrap().ok(200)["holder"], "next");
    let too_long = format!("{LEASE}?reason={}", "x".repeat(201));
    assert_eq!(node.delete(&too_long).await.is(400).fields(), ["reason"]);
}

#[tokio::test]
async fn lease_watch_starts_with_the_current_state() {
    let node = Arc::new(Node::start().await);
    let path = format!("{LEASE}/watch");
    let mut watch = Watch::open(node.request(Method::GET, &path)).await;
    let (_, first) = watch.next().await;
    assert_eq!(
        (&first["kind"], &first["record"]),
        (&json!("lease.state"), &Value::Null)
    );
    node.post(
        "/api/v1/leases/other/acquire",
        json!({ "holder": "o", "ttlMs": 60_000 }),
    )
    .await
    .is(200);
    let token = acquire(&node, "a").await;
    let waiter = wait(&node, "b", 60_000, "");
    candidates(&node, &["b"]).await;
    release(&node, token).await;
    waiter.await.unwrap().is(200);
    let mut seen = Vec::new();
    let mut last = String::new();
    for _ in 0..4 {
        let (id, event) = watch.next().await;
        assert_eq!(event["subject"], "l");
        seen.push((
            event["kind"].as_str().unwrap().to_owned(),
            event["record"]["holder"].clone(),
        ));
        last = id;
    }
    let seen: Vec<(&str, &Value)> = seen.iter().map(|(kind, holder)| (&**kind, holder)).collect();
    let (a, b) = (json!("a"), json!("b"));
    assert_eq!(
        seen,
        [
            ("lease.granted", &a),
            ("lease.queued", &b),
            ("lease.released", &Value::Null),
            ("lease.granted", &b)
        ]
    );
    // A resumed stream continues without the current state; a new one starts with it.
    let resumed = node.request(Method::GET, &path).header("Last-Event-ID", &last);
    let mut resumed = Watch::open(resumed).await;
    let mut fresh = Watch::open(node.request(Method::GET, &path)).await;
    assert_eq!(fresh.next().await.1["record"]["holder"], "b");
    node.delete(LEASE).await.is(200);
    assert_eq!(resumed.next().await.1["kind"], "lease.force_released");
}

#[tokio::test]
async fn invalid_wait_times_are_rejected() {
    let node = Arc::new(Node::start().await);
    for wait_ms in [json!(3_600_001), json!(-1), json!("5s"), json!(1.5)] {
        let body = json!({ "holder": "h", "ttlMs": 1_000, "waitMs": wait_ms });
        let refused = node.post(&format!("{LEASE}/acquire"), body).await;
        refused.problem(400, "invalid_request");
        assert_eq!(refused.fields(), ["waitMs"], "{refused:?}");
    }
    let alice = node.user("alice", "user").await;
    alice
        .get("/api/v1/leases/agent%2Fdev/watch")
        .await
        .problem(403, "forbidden");
    let take_agent = json!({ "holder": "h", "ttlMs": 1_000, "waitMs": 1_000 });
    node.post("/api/v1/leases/agent%2Fdev/acquire", take_agent)
        .await
        .problem(403, "forbidden");
}

/// A stopping node answers waiting requests, so that clients continue on another node.
#[tokio::test]
async fn stopping_node_answers_waiting_requests() {
    let node = Arc::new(Node::start().await);
    acquire(&node, "first").await;
    let request = request(&node, "a", 60_000, "key");
    let waiting = tokio::spawn(request.send());
    candidates(&node, &["a"]).await;
    let mut node = Arc::into_inner(node).expect("no other reference exists");
    node.stop().await;
    let answer = tokio::time::timeout(WAIT_TIMEOUT, waiting)
        .await
        .unwrap()
        .unwrap();
    let answer = answer.map_or(0, |response| response.status().as_u16());
    assert!([0, 409, 503].contains(&answer), "{answer}");
}
