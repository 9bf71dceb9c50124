//! Tests of `/agents` and `/commands`.

use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

#[tokio::test]
async fn registering_an_agent_again_updates_it() {
    let node = Node::start().await;
    // The body that StreamSpace's Kubernetes agent sends.
    let body = json!({ "agentId": "k8s", "platform": "kubernetes", "region": "eu",
        "capacity": { "maxSessions": 100, "cpu": "64 cores", "memory": "256Gi", "storage": "1Ti" },
        "metadata": { "version": "v2" } });
    let new = node.post("/api/v1/agents/register", body.clone()).await.is(201);
    assert_eq!(
        (&new.body["agentId"], &new.body["status"]),
        (&json!("k8s"), &json!("offline"))
    );
    assert_eq!(
        (&new.body["capacity"]["cpu"], &new.body["metadata"]["version"]),
        (&json!("64"), &json!("v2"))
    );
    node.post("/api/v1/agents/register", body).await.is(200);
    node.post("/api/v1/agents/register", json!({ "agentId": "a b" }))
        .await
        .problem(400, "invalid_request");
    node.delete("/api/v1/agents/k8s").await;
    node.get("/api/v1/agents/k8s")
        .await
        .problem(404, "agent_not_found");
}

/// Regression: an operator's registration took the capabilities if and only if it had metadata.
#[tokio::test]
async fn metadata_of_an_operator_keeps_the_capabilities() {
    let node = Node::start().await;
    for body in [
        json!({ "agentId": "a", "capabilities": { "isolation": "sandbox" } }),
        json!({ "agentId": "a", "metadata": { "rack": 7 } }),
    ] {
        let agent = node.post("/api/v1/agents/register", body).await;
        assert_eq!(agent.body["isolation"], "sandbox");
    }
}

/// StreamSpace fault 14: a bootstrap key was valid for every agent id.
#[tokio::test]
async fn agent_token_is_valid_only_for_its_own_agent() {
    let node = Node::start().await;
    node.post("/api/v1/agents/register", json!({ "agentId": "one" }))
        .await
        .is(201);
    node.post("/api/v1/agents/register", json!({ "agentId": "two" }))
        .await
        .is(201);
    let token = node.post("/api/v1/agents/one/token", Value::Null).await.ok(201);
    assert_eq!(token["role"], "agent");
    let token = token["token"].as_str().unwrap();
    let call =
        async |method: Method, path: &str, body: Value| node.with_token(token).call(method, path, body).await;
    call(
        Method::POST,
        "/api/v1/agents/register",
        json!({ "agentId": "one", "region": "here" }),
    )
    .await
    .is(200);
    call(
        Method::POST,
        "/api/v1/agents/register",
        json!({ "agentId": "two" }),
    )
    .await
    .problem(403, "forbidden");
    call(Method::GET, "/api/v1/agents/one", Value::Null).await.is(200);
    call(Method::GET, "/api/v1/agents/two", Value::Null)
        .await
        .problem(403, "forbidden");
    let list = call(Method::GET, "/api/v1/agents", Value::Null).await.ok(200);
    assert_eq!(
        (list["total"].as_u64(), &list["agents"][0]["agentId"]),
        (Some(1), &json!("one"))
    );
    call(Method::POST, "/api/v1/agents/one/cordon", Value::Null)
        .await
        .problem(403, "forbidden");
    call(Method::POST, "/api/v1/sessions", json!({ "template": "demo" }))
        .await
        .problem(403, "forbidden");
    call(Method::GET, "/api/v1/users", Value::Null)
        .await
        .problem(403, "forbidden");
    // StreamSpace agents send their token in a different header.
    let request = node
        .with_token("")
        .request(Method::GET, "/api/v1/agents/one")
        .header("x-agent-api-key", token);
    node.send(request).await.is(200);
}

/// StreamSpace fault 12: registering, or a heartbeat, overwrote `draining`.
#[tokio::test]
async fn registering_does_not_change_scheduling() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let drained = node
        .post("/api/v1/agents/dev/drain", json!({ "deadline": "10m" }))
        .await
        .is(200);
    assert_eq!(drained.body["scheduling"], "draining");
    node.post("/api/v1/agents/register", json!({ "agentId": "dev" }))
        .await
        .is(200);
    let shown = node.get("/api/v1/agents/dev").await.ok(200);
    assert_eq!(
        (&shown["scheduling"], &shown["status"]),
        (&json!("draining"), &json!("online"))
    );
    assert_eq!(
        node.post("/api/v1/agents/dev/drain", Value::Null).await.ok(200)["scheduling"],
        "draining"
    );
    assert_eq!(
        node.post("/api/v1/agents/dev/cordon", Value::Null).await.ok(200)["scheduling"],
        "cordoned"
    );
    let open = node
        .post("/api/v1/agents/dev/uncordon", Value::Null)
        .await
        .is(200);
    assert_eq!(open.body["scheduling"], "eligible");
    let late = node
        .post("/api/v1/agents/dev/drain", json!({ "deadline": "soon" }))
        .await;
    late.problem(400, "invalid_request");
    assert_eq!(late.fields(), ["deadline"]);
}

#[tokio::test]
async fn agent_with_active_sessions_needs_force_to_delete() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let session = node
        .post("/api/v1/sessions", json!({ "template": "demo" }))
        .await
        .is(202);
    node.delete("/api/v1/agents/dev")
        .await
        .problem(409, "wrong_state");
    let gone = node.delete("/api/v1/agents/dev?force=true").await;
    assert!(gone.status < 300, "{gone:?}");
    let path = format!("/api/v1/sessions/{}", session.body["name"].as_str().unwrap());
    assert_eq!(node.get(&path).await.body["state"], "lost");
}

/// Regression: one page of 300 large commands took 565 MiB.
#[tokio::test]
async fn pages_of_large_commands_are_short_and_complete() {
    let node = Node::start().await;
    node.post("/api/v1/agents/register", json!({ "agentId": "away" }))
        .await
        .is(201);
    for n in 0..40 {
        let body = json!({ "action": "ping", "payload": { "n": n, "text": "x".repeat(60_000) } });
        node.post("/api/v1/agents/away/commands", body).await.is(202);
    }
    let first = node.get("/api/v1/commands").await.ok(200);
    let cursor = first["nextCursor"].as_str().unwrap();
    let last = node
        .get(&format!("/api/v1/commands?cursor={cursor}"))
        .await
        .ok(200);
    assert_eq!((&first["total"], last.get("nextCursor")), (&json!(40), None));
    let pages = [&first, &last].map(|page| page["commands"].as_array().unwrap());
    assert_eq!(pages.map(Vec::len), [35, 5]);
    for (n, command) in pages.into_iter().flatten().enumerate() {
        assert_eq!(command["payload"]["n"], n);
    }
}

#[tokio::test]
async fn commands_are_queued_cancelled_and_retried() {
    let node = Node::start().await;
    node.post("/api/v1/agents/register", json!({ "agentId": "away" }))
        .await
        .is(201);
    let path = "/api/v1/agents/away/commands";
    let queued = node
        .post(path, json!({ "action": "ping", "payload": { "n": 1 } }))
        .await
        .ok(202);
    assert_eq!(
        (&queued["status"], &queued["error"], &queued["run"]),
        (&json!("pending"), &Value::Null, &json!(1))
    );
    assert_eq!(queued["payload"]["n"], 1);
    let command = format!("/api/v1/commands/{}", queued["commandId"].as_str().unwrap());
    node.post(&format!("{command}/retry"), Value::Null)
        .await
        .problem(409, "wrong_state");
    let cancelled = node.post(&format!("{command}/cancel"), Value::Null).await.is(200);
    assert_eq!(cancelled.body["status"], "cancelled");
    let retried = node.post(&format!("{command}/retry"), Value::Null).await.is(202);
    assert_eq!(
        (&retried.body["status"], &retried.body["run"]),
        (&json!("pending"), &json!(2))
    );
    assert_eq!(
        node.get("/api/v1/commands?status=pending&agent=away").await.body["total"],
        1
    );
    let start = node
        .post(path, json!({ "action": "start_session", "sessionId": "a-b" }))
        .await;
    start.problem(400, "invalid_request");
    node.post(path, json!({ "action": "not a word" }))
        .await
        .problem(400, "invalid_request");
    node.post("/api/v1/agents/none/commands", json!({ "action": "ping" }))
        .await
        .problem(404, "agent_not_found");
}
