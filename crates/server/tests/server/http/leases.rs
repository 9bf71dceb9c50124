//! Tests of `/leases` and `/lease-prefixes`.

use regent_harness::WAIT_TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

#[tokio::test]
async fn lease_is_acquired_renewed_verified_and_released() {
    let node = Node::start().await;
    let lease = "/api/v1/leases/db%2Fprimary";
    let acquire = async || {
        node.post(
            &format!("{lease}/acquire"),
            json!({ "holder": "a", "ttlMs": 60_000 }),
        )
        .await
    };
    let call = async |verb: &str, token: u64| {
        node.post(&format!("{lease}/{verb}"), json!({ "token": token }))
            .await
    };

    let grant = acquire().await.ok(200);
    assert_eq!(
        (&grant["name"], &grant["waited"], &grant["ttlMs"]),
        (&json!("db/primary"), &json!(false), &json!(60_000))
    );
    let token = grant["token"].as_u64().unwrap();
    let held = acquire().await;
    held.problem(409, "lease_held");
    assert_eq!(
        (&held.body["holder"], held.body["token"].as_u64()),
        (&json!("a"), Some(token))
    );
    assert_eq!(
        call("renew", token).await.ok(200),
        json!({ "token": token, "ttlMs": 60_000 })
    );
    call("verify", token).await.is(200);
    for verb in ["renew", "verify", "release"] {
        call(verb, token - 1).await.problem(409, "lease_lost");
    }
    let shown = node.get(lease).await.ok(200);
    assert_eq!(
        (&shown["holder"], &shown["owner"]),
        (&json!("a"), &json!("user:admin"))
    );
    assert!(
        (1..=61_200).contains(&shown["remainingMs"].as_u64().unwrap()),
        "{shown}"
    );
    assert!(node.get(&format!("{lease}?consistency=stale")).await.body["remainingMs"].is_null());
    assert_eq!(node.get("/api/v1/leases").await.body["total"], 1);

    call("release", token).await.is(200);
    node.get(lease).await.problem(404, "lease_not_found");
    let next = acquire().await.ok(200)["token"].as_u64().unwrap();
    assert!(next > token, "a fencing token only grows");
    call("verify", token).await.problem(409, "lease_lost");
    let freed = node.delete(lease).await;
    assert!(freed.status < 300, "{freed:?}");
    call("renew", next).await.problem(409, "lease_lost");
}

#[tokio::test]
async fn only_the_owner_can_renew_or_release_a_lease() {
    let node = Node::start().await;
    let (alice, bob) = (node.user("alice", "user").await, node.user("bob", "user").await);
    let body = json!({ "holder": "a", "ttlMs": 60_000 });
    let grant = alice.post("/api/v1/leases/l/acquire", body.clone()).await.ok(200);
    let token = json!({ "token": grant["token"] });
    let as_bob = async |method: Method, path: &str, body: Value| bob.call(method, path, body).await;
    as_bob(Method::POST, "/api/v1/leases/l/renew", token.clone())
        .await
        .problem(403, "forbidden");
    as_bob(Method::POST, "/api/v1/leases/l/release", token.clone())
        .await
        .problem(403, "forbidden");
    as_bob(Method::DELETE, "/api/v1/leases/l", Value::Null)
        .await
        .problem(403, "forbidden");
    for path in ["/api/v1/leases/l", "/api/v1/leases/l/watch"] {
        as_bob(Method::GET, path, Value::Null)
            .await
            .problem(403, "forbidden");
    }
    assert_eq!(
        as_bob(Method::GET, "/api/v1/leases", Value::Null).await.ok(200)["total"],
        0
    );
    // A protected resource can verify the tokens it receives.
    as_bob(Method::POST, "/api/v1/leases/l/verify", token)
        .await
        .is(200);
    as_bob(Method::POST, "/api/v1/leases/l/acquire", body.clone())
        .await
        .problem(409, "lease_held");
    as_bob(Method::POST, "/api/v1/leases/agent%2Fdev/acquire", body)
        .await
        .problem(403, "forbidden");
}

#[tokio::test]
async fn only_selected_users_can_acquire_reserved_leases() {
    let node = Node::start().await;
    let (alice, bob) = (node.user("alice", "user").await, node.user("bob", "user").await);
    let prefix = "/api/v1/lease-prefixes/prod%2F";
    let set = json!({ "users": ["alice"] });
    alice.put(prefix, set.clone()).await.problem(403, "forbidden");
    let reserved = node.put(prefix, set).await.ok(200);
    assert_eq!(
        reserved,
        json!({ "prefix": "prod/", "users": ["alice"], "agents": [], "readers": [] })
    );
    let lease = "/api/v1/leases/prod%2Fdb";
    let (acquire, body) = (
        format!("{lease}/acquire"),
        json!({ "holder": "h", "ttlMs": 60_000 }),
    );
    bob.post(&acquire, body.clone()).await.problem(403, "forbidden");
    node.post(&acquire, body).await.is(200);
    // Users with a reservation for the name can see the holder.
    alice.get(lease).await.is(200);
    bob.get(lease).await.problem(403, "forbidden");
    let listed = node.get("/api/v1/lease-prefixes").await.ok(200);
    assert_eq!((&listed["total"], &listed["prefixes"][0]), (&json!(1), &reserved));
    // As forwarded by a proxy that decodes `%2F`.
    node.delete("/api/v1/lease-prefixes/prod/").await.is(204);
    node.delete(prefix).await.problem(404, "lease_prefix_not_found");
}

#[tokio::test]
async fn repeated_acquire_returns_a_valid_grant_only() {
    let node = Node::start().await;
    let acquire = async || {
        let request = node
            .request(Method::POST, "/api/v1/leases/l/acquire")
            .header("idempotency-key", "k");
        node.send(request.json(&json!({ "holder": "a", "ttlMs": 60_000 })))
            .await
    };
    let first = acquire().await.ok(200);
    assert_eq!(acquire().await.ok(200), first);
    node.post("/api/v1/leases/l/release", json!({ "token": first["token"] }))
        .await
        .is(200);
    acquire().await.problem(409, "lease_lost");
}

/// The TTL of the returned grant counts from the repeated request, which must therefore renew the lease.
#[tokio::test]
async fn repeated_acquire_renews_the_lease() {
    let node = Node::start().await;
    let acquire = async || {
        let request = node
            .request(Method::POST, "/api/v1/leases/l/acquire")
            .header("idempotency-key", "k");
        node.send(request.json(&json!({ "holder": "a", "ttlMs": 60_000 })))
            .await
            .is(200);
    };
    let left = async || {
        node.get("/api/v1/leases/l").await.body["remainingMs"]
            .as_u64()
            .unwrap()
    };
    acquire().await;
    let first = left().await;
    node.until("/api/v1/leases/l", "less remaining time", |lease| {
        lease["remainingMs"].as_u64().unwrap() < first - 100
    })
    .await;
    let before = left().await;
    let renewed = async {
        // Without a renewal the remaining time can only decrease.
        loop {
            acquire().await;
            if left().await > before {
                break;
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, renewed)
        .await
        .expect("the repeated request did not renew the lease");
}

#[tokio::test]
async fn lease_expires_without_renewals() {
    let node = Node::start().await;
    node.post("/api/v1/leases/l/acquire", json!({ "holder": "a", "ttlMs": 100 }))
        .await
        .is(200);
    node.until("/api/v1/leases/l", "expired", |lease| {
        lease["code"] == "lease_not_found"
    })
    .await;
}

#[tokio::test]
async fn invalid_ttl_and_holder_are_rejected() {
    let node = Node::start_with(|options| options.dev = false).await;
    let acquire = async |body: Value| node.post("/api/v1/leases/l/acquire", body).await;
    for (body, field) in [
        (json!({ "holder": "a", "ttlMs": 999 }), "ttlMs"),
        (json!({ "holder": "a", "ttlMs": 3_600_001 }), "ttlMs"),
        (json!({ "holder": "a", "ttlMs": -1 }), "ttlMs"),
        (json!({ "holder": "", "ttlMs": 5_000 }), "holder"),
        (json!({ "holder": "h".repeat(201), "ttlMs": 5_000 }), "holder"),
    ] {
        let reply = acquire(body.clone()).await;
        reply.problem(400, "invalid_request");
        assert_eq!(reply.fields(), [field], "{body}");
    }
    acquire(json!({ "holder": "ä".repeat(200), "ttlMs": 1_000 }))
        .await
        .is(200);
    node.post(
        "/api/v1/leases/a%20b/acquire",
        json!({ "holder": "a", "ttlMs": 5_000 }),
    )
    .await
    .problem(400, "invalid_request");
}
