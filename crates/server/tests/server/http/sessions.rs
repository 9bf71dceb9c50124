//! Tests of `/sessions`. The tests in `tests/blackbox` cover sessions on real agents.

use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

#[tokio::test]
async fn session_is_created_updated_and_terminated() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let body = json!({ "template": "demo", "resources": { "cpu": "500m", "memory": "1Gi" }, "idleTimeout": "30m",
        "tags": ["a", "b"] });
    let made = node.post("/api/v1/sessions", body).await.is(202);
    assert_eq!(
        (&made.body["state"], &made.body["status"]["phase"]),
        (&json!("pending"), &json!("Pending"))
    );
    assert_eq!(made.body["user"], "admin");
    assert_eq!(made.body["agentId"], "dev");
    assert_eq!(made.body["idleTimeout"], "30m");
    let name = made.body["name"].as_str().unwrap();
    assert!(name.starts_with("admin-demo-"), "{name}");
    let path = format!("/api/v1/sessions/{name}");

    let shown = node.get(&path).await.is(200);
    let etag = shown.header("etag").to_owned();
    let patch = async |etag: &str, body: Value| {
        node.send(
            node.request(Method::PATCH, &path)
                .header("if-match", etag)
                .json(&body),
        )
        .await
    };
    let patched = patch("*", json!({ "tags": ["t".repeat(256)], "idleTimeout": null }))
        .await
        .is(200);
    assert_eq!(patched.body["tags"][0].as_str().unwrap().len(), 256);
    assert!(patched.body["idleTimeout"].is_null());
    assert_ne!(patched.header("etag"), etag);
    patch(&etag, json!({ "tags": [] })).await.problem(412, "changed");
    patch("nonsense", json!({ "tags": [] }))
        .await
        .problem(400, "invalid_request");

    node.post(&format!("{path}/heartbeat"), Value::Null).await.is(204);
    node.until(&path, "activity", |session| {
        session["status"]["lastActivity"].is_string()
    })
    .await;
    let stale = node.get(&format!("{path}?consistency=stale")).await.is(200);
    assert!(
        stale.body["status"]["lastActivity"].is_null(),
        "a stale read omits the last activity"
    );

    let of_earlier_session = node.request(Method::DELETE, &format!("{path}?id=1"));
    node.send(of_earlier_session)
        .await
        .problem(404, "session_not_found");
    node.put(&format!("{path}/wake?id={}", made.body["id"]), Value::Null)
        .await
        .problem(409, "wrong_state");
    let ended = node.delete(&path).await.is(202);
    let again = node.delete(&path).await.is(202);
    assert_eq!(ended.body["commandId"], again.body["commandId"]);
    assert_eq!(ended.body["name"], name);
}

/// StreamSpace fault 14: requests did not check the owner of a session, and any user could create sessions for
/// another.
#[tokio::test]
async fn users_can_access_only_their_own_sessions() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let (alice, bob) = (node.user("alice", "user").await, node.user("bob", "user").await);
    let made = alice
        .post("/api/v1/sessions", json!({ "template": "demo" }))
        .await
        .is(202);
    let path = format!("/api/v1/sessions/{}", made.body["name"].as_str().unwrap());
    let as_bob = async |method: Method, path: &str, body: Value| bob.call(method, path, body).await;

    as_bob(Method::GET, &path, Value::Null)
        .await
        .problem(403, "forbidden");
    as_bob(Method::DELETE, &path, Value::Null)
        .await
        .problem(403, "forbidden");
    as_bob(Method::PATCH, &path, json!({ "tags": [] }))
        .await
        .problem(403, "forbidden");
    as_bob(Method::PUT, &format!("{path}/hibernate"), Value::Null)
        .await
        .problem(403, "forbidden");
    as_bob(Method::POST, &format!("{path}/heartbeat"), Value::Null)
        .await
        .problem(403, "forbidden");
    as_bob(Method::GET, "/api/v1/sessions?user=alice", Value::Null)
        .await
        .problem(403, "forbidden");
    let named = json!({ "template": "demo", "user": "alice" });
    as_bob(Method::POST, "/api/v1/sessions", named)
        .await
        .problem(403, "forbidden");
    assert_eq!(
        as_bob(Method::GET, "/api/v1/sessions", Value::Null).await.ok(200)["total"],
        0
    );
    let commands = as_bob(Method::GET, "/api/v1/commands", Value::Null).await.is(200);
    assert_eq!(commands.body["total"], 0);
    let own = alice.get("/api/v1/sessions").await.is(200);
    assert_eq!(own.body["total"], 1);
    let agents = as_bob(Method::GET, "/api/v1/agents", Value::Null).await.is(200);
    assert_eq!(agents.body["total"], 0);
}

#[tokio::test]
async fn placement_error_lists_a_reason_per_agent() {
    let node = Node::start().await;
    let none = node.post("/api/v1/sessions", json!({ "template": "demo" })).await;
    none.problem(503, "no_agents_available");
    node.post("/api/v1/agents/register", json!({ "agentId": "away" }))
        .await
        .is(201);
    let refused = node.post("/api/v1/sessions", json!({ "template": "demo" })).await;
    refused.problem(503, "no_agents_available");
    assert_eq!(refused.body["agents"][0]["agentId"], "away");
    assert!(
        refused.body["agents"][0]["reason"]
            .as_str()
            .unwrap()
            .contains("offline"),
        "{refused:?}"
    );
    assert!(refused.headers.contains_key("retry-after"));
    let queued = node
        .post(
            "/api/v1/sessions",
            json!({ "template": "demo", "whenFull": "queue" }),
        )
        .await
        .is(202);
    assert!(queued.body["agentId"].is_null());
    node.post("/api/v1/sessions", json!({ "template": "none" }))
        .await
        .problem(404, "template_not_found");
}

#[tokio::test]
async fn session_quota_is_enforced() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let alice = node.user("alice", "user").await;
    let quota = node
        .put("/api/v1/users/alice/quota", json!({ "sessions": 1 }))
        .await
        .is(200);
    assert_eq!(quota.body["quota"]["sessions"], 1);
    let create = async || {
        alice
            .post("/api/v1/sessions", json!({ "template": "demo" }))
            .await
    };
    create().await.is(202);
    create().await.problem(403, "quota_exceeded");
}

#[tokio::test]
async fn lists_are_filtered_and_paged() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    for n in 0..5 {
        let tags = if n < 3 { json!(["red"]) } else { json!([]) };
        node.post("/api/v1/sessions", json!({ "template": "demo", "tags": tags }))
            .await
            .is(202);
    }
    let mut names = Vec::new();
    let mut query = "/api/v1/sessions?limit=2".to_owned();
    loop {
        let page = node.get(&query).await.ok(200);
        assert_eq!(page["total"], 5);
        names.extend(
            page["sessions"]
                .as_array()
                .unwrap()
                .iter()
                .map(|s| s["name"].as_str().unwrap().to_owned()),
        );
        let Some(cursor) = page["nextCursor"].as_str() else {
            break;
        };
        query = format!("/api/v1/sessions?limit=2&cursor={cursor}");
    }
    assert_eq!(names.len(), 5);
    assert!(names.windows(2).all(|pair| pair[0] < pair[1]), "{names:?}");
    assert_eq!(node.get("/api/v1/sessions?tag=red").await.body["total"], 3);
    assert_eq!(node.get("/api/v1/sessions?agent=other").await.body["total"], 0);
    assert_eq!(
        node.get("/api/v1/sessions?user=admin&agent=dev").await.body["total"],
        5
    );
    let foreign = node.get("/api/v1/sessions?limit=2").await.body["nextCursor"]
        .as_str()
        .unwrap()
        .to_owned();
    node.get(&format!("/api/v1/commands?cursor={foreign}"))
        .await
        .problem(400, "invalid_request");

    let commands = node.get("/api/v1/commands?agent=dev&limit=3").await.ok(200);
    assert_eq!(commands["total"], 5);
    let first = &commands["commands"][0];
    assert_eq!(
        (&first["action"], &first["error"]),
        (&json!("start_session"), &Value::Null)
    );
}

#[tokio::test]
async fn repeated_create_returns_the_same_session() {
    let node = Node::start().await;
    let _agent = node.idle_agent("dev").await;
    let create = async || {
        let request = node
            .request(Method::POST, "/api/v1/sessions")
            .header("idempotency-key", "once");
        node.send(request.json(&json!({ "template": "demo" })))
            .await
            .is(202)
    };
    let (first, second) = (create().await, create().await);
    assert_eq!(first.body["name"], second.body["name"]);
    assert_eq!(node.get("/api/v1/sessions").await.body["total"], 1);
}

/// A retry with another `wait` created a second session.
#[tokio::test]
async fn waiting_create_is_bounded_and_can_be_repeated() {
    let node = Node::start().await;
    let create = async |query: &str| {
        let request = node.request(Method::POST, &format!("/api/v1/sessions{query}"));
        let body = json!({ "template": "demo", "name": "a", "whenFull": "queue" });
        node.send(request.header("idempotency-key", "once").json(&body))
            .await
    };
    for query in ["?wait=6m", "?wait=soon", "?wait=-1s"] {
        create(query).await.problem(400, "invalid_request");
    }
    assert_eq!(node.get("/api/v1/sessions").await.body["total"], 0);
    for query in ["?wait=20ms", "", "?wait=1ms"] {
        assert_eq!(create(query).await.ok(202)["state"], "pending");
    }
    let (waited, _) = tokio::join!(create("?wait=5m"), node.delete("/api/v1/sessions/a"));
    assert_eq!(waited.ok(202)["state"], "terminated");
    for (query, total) in [("live=true", 0), ("live=false", 1), ("live=true&user=admin", 0)] {
        let list = node.get(&format!("/api/v1/sessions?{query}")).await.ok(200);
        assert_eq!(list["total"], total, "{query}");
        assert_eq!(list["sessions"].as_array().unwrap().len(), total, "{query}");
    }
}

#[tokio::test]
async fn timeline_hides_an_earlier_session_of_the_name() {
    let node = Node::start().await;
    let alice = node.user("alice", "user").await;
    let body = json!({ "template": "demo", "name": "a", "user": "alice", "whenFull": "queue" });
    let texts = async || -> Vec<String> {
        let timeline = node.get("/api/v1/sessions/a/timeline").await.ok(200);
        let entries = timeline["entries"].as_array().unwrap().iter();
        entries
            .map(|entry| entry["text"].as_str().unwrap().to_owned())
            .collect()
    };
    alice.post("/api/v1/sessions", body.clone()).await.is(202);
    let tags = json!({ "tags": ["b"] });
    alice.patch("/api/v1/sessions/a", tags).await.is(200);
    node.delete("/api/v1/sessions/a").await.is(202);
    let first = texts().await;
    assert_eq!(first.len(), 3, "{first:?}");
    assert!(first[0].starts_with("created, waiting for an agent") && first[0].ends_with("(by alice)"));
    assert_eq!(first[1], "tags or time limits changed (by alice)");
    assert!(first[2].starts_with("terminated") && first[2].ends_with("(by admin)"));

    node.post("/api/v1/sessions", body).await.is(202);
    let second = texts().await;
    assert!(
        second.len() == 1 && second[0].ends_with("(by admin)"),
        "{second:?}"
    );
}
