//! Tests of `/users`, `/tokens` and `/auth`.

use regent_harness::WAIT_TIMEOUT;
use regent_harness::wire::{HttpResponse, PASSWORD};
use regent_state::operation::RenewLogin;
use regent_state::{Caller, Operation, Request};
use reqwest::Method;
use serde_json::{Value, json};

use crate::harness::Node;

/// Password of the first admin.
const ADMIN_PASSWORD: &str = "correct horse";

async fn with_password() -> Node {
    Node::start_with(|options| options.admin_password = Some(ADMIN_PASSWORD.to_owned())).await
}

async fn login(node: &Node, user: &str, password: &str) -> HttpResponse {
    let body = json!({ "username": user, "password": password });
    node.with_token("").post("/api/v1/auth/login", body).await
}

/// Lets the only login expire.
async fn expire_login(node: &Node) {
    let raft = node.server.as_ref().unwrap().node();
    let view = raft.view();
    let login = view.state.tokens().values().find(|token| token.login).unwrap();
    let request = Request {
        caller: Caller::Node(regent_types::NodeId(1)),
        idempotency: None,
        operation: Operation::RenewLogin(Box::new(RenewLogin {
            token: login.id.clone(),
            verified: None,
            ttl_ms: 0,
        })),
    };
    raft.propose(&request, tokio::time::Instant::now() + WAIT_TIMEOUT)
        .await
        .unwrap();
}

#[tokio::test]
async fn expired_login_can_be_renewed_until_logout() {
    let node = with_password().await;
    let body = json!({ "username": "admin", "password": ADMIN_PASSWORD, "renewable": true });
    let login = node.post("/api/v1/auth/login", body).await.ok(200);
    let renewal = json!({ "token": login["token"], "renewalSecret": login["renewalSecret"] });
    let user = node.with_token(login["token"].as_str().unwrap());
    expire_login(&node).await;
    user.get("/api/v1/auth/me").await.is(401);
    user.post("/api/v1/auth/renew", renewal.clone()).await.is(200);
    user.get("/api/v1/auth/me").await.is(200);
    expire_login(&node).await;
    user.post("/api/v1/auth/logout", Value::Null).await.is(204);
    user.post("/api/v1/auth/renew", renewal).await.is(401);
}

#[tokio::test]
async fn logout_revokes_the_login_token() {
    let node = with_password().await;
    let good = login(&node, "admin", ADMIN_PASSWORD).await.ok(200);
    assert_eq!(
        (&good["user"]["username"], &good["user"]["role"]),
        (&json!("admin"), &json!("admin"))
    );
    assert!(good["expiresAt"].as_str().unwrap().ends_with('Z'));
    let token = good["token"].as_str().unwrap();
    assert!(token.starts_with("regent_") && token.len() == 50, "{token}");
    node.with_token(token).get("/api/v1/users").await.is(200);
    node.with_token(token)
        .post("/api/v1/auth/logout", Value::Null)
        .await
        .is(204);
    node.with_token(token)
        .get("/api/v1/users")
        .await
        .problem(401, "unauthenticated");
    let stale = "/api/v1/users?consistency=stale";
    node.with_token(token)
        .get(stale)
        .await
        .problem(401, "unauthenticated");

    let wrong = login(&node, "admin", "another one").await;
    let unknown = login(&node, "nobody", "another one").await;
    wrong.problem(401, "unauthenticated");
    unknown.problem(401, "unauthenticated");
    assert_eq!(
        wrong.body["detail"], unknown.body["detail"],
        "the error must not reveal which users exist"
    );
    login(&node, "not a name!", "x")
        .await
        .problem(401, "unauthenticated");
}

#[tokio::test]
async fn failed_logins_are_limited() {
    let node = with_password().await;
    let mut limited = None;
    for _ in 0..20 {
        let reply = login(&node, "guessed", "a wrong one").await;
        if reply.status == 429 {
            limited = Some(reply);
            break;
        }
        reply.problem(401, "unauthenticated");
    }
    let limited = limited.expect("failed logins were not limited");
    limited.problem(429, "busy");
    assert!(limited.header("retry-after").parse::<u64>().unwrap() >= 1);
    login(&node, "admin", ADMIN_PASSWORD).await.is(200);
}

#[tokio::test]
async fn only_admins_create_users() {
    let node = Node::start().await;
    let alice = node.user("alice", "user").await;
    let as_alice = async |method: Method, path: &str, body: Value| alice.call(method, path, body).await;
    let list = as_alice(Method::GET, "/api/v1/users", Value::Null).await.ok(200);
    assert_eq!(
        (list["total"].as_u64(), &list["users"][0]["username"]),
        (Some(1), &json!("alice"))
    );
    let bob = json!({ "username": "bob", "password": PASSWORD });
    as_alice(Method::POST, "/api/v1/users", bob.clone())
        .await
        .problem(403, "forbidden");
    node.post("/api/v1/users", bob.clone()).await.is(201);
    node.post("/api/v1/users", bob)
        .await
        .problem(409, "already_exists");
    as_alice(Method::DELETE, "/api/v1/users/bob", Value::Null)
        .await
        .problem(403, "forbidden");
    as_alice(Method::PUT, "/api/v1/users/alice/quota", json!({}))
        .await
        .problem(403, "forbidden");
    for (body, field) in [
        (json!({ "username": "c", "password": "short" }), "password"),
        (json!({ "username": "c d", "password": PASSWORD }), "username"),
        (
            json!({ "username": "c", "password": PASSWORD, "role": "agent" }),
            "role",
        ),
        (
            json!({ "username": "c", "password": PASSWORD, "role": "king" }),
            "role",
        ),
    ] {
        let reply = node.post("/api/v1/users", body.clone()).await;
        reply.problem(400, "invalid_request");
        assert_eq!(reply.fields(), [field], "{body}");
    }
    node.delete("/api/v1/users/alice").await.is(204);
    as_alice(Method::GET, "/api/v1/users", Value::Null)
        .await
        .problem(401, "unauthenticated");
}

#[tokio::test]
async fn changing_own_password_requires_the_current_one() {
    let node = Node::start().await;
    let alice = node.user("alice", "user").await;
    let session = login(&node, "alice", PASSWORD).await.ok(200)["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let change = async |body: Value| alice.put("/api/v1/users/alice/password", body).await;
    let bare = change(json!({ "password": "a new password" })).await;
    bare.problem(400, "invalid_request");
    assert_eq!(bare.fields(), ["currentPassword"]);
    let wrong = json!({ "password": "a new password", "currentPassword": "not this one" });
    change(wrong).await.problem(403, "forbidden");
    change(json!({ "password": "a new password", "currentPassword": PASSWORD }))
        .await
        .is(204);
    login(&node, "alice", PASSWORD)
        .await
        .problem(401, "unauthenticated");
    login(&node, "alice", "a new password").await.is(200);
    let old = node.with_token(&session).get("/api/v1/sessions").await;
    old.problem(401, "unauthenticated");
    node.put(
        "/api/v1/users/alice/password",
        json!({ "password": "an admin's one" }),
    )
    .await
    .is(204);
    login(&node, "alice", "an admin's one").await.is(200);
    let as_alice = async || alice.get("/api/v1/sessions").await;
    as_alice().await.is(200);
    let body = json!({ "password": "the next one", "revokeTokens": true });
    node.put("/api/v1/users/alice/password", body).await.is(204);
    as_alice().await.problem(401, "unauthenticated");
}

#[tokio::test]
async fn token_secret_is_returned_once() {
    let node = Node::start().await;
    let alice = node.user("alice", "user").await;
    let as_alice = async |method: Method, path: &str, body: Value| alice.call(method, path, body).await;
    let create = async || {
        let request = alice
            .request(Method::POST, "/api/v1/tokens")
            .header("idempotency-key", "k");
        node.send(request.json(&json!({ "description": "ci", "expiresIn": "1h" })))
            .await
            .ok(201)
    };
    let first = create().await;
    let again = create().await;
    assert_eq!(first["id"], again["id"]);
    assert!(
        first["token"].is_string() && again.get("token").is_none(),
        "a repeated request returns no secret"
    );
    assert!(first["expiresAt"].is_string());
    let list = as_alice(Method::GET, "/api/v1/tokens", Value::Null).await.ok(200);
    assert_eq!(list["total"], 2);
    assert!(
        list["tokens"]
            .as_array()
            .unwrap()
            .iter()
            .all(|token| token.get("token").is_none())
    );
    as_alice(Method::GET, "/api/v1/tokens?user=admin", Value::Null)
        .await
        .problem(403, "forbidden");
    as_alice(Method::POST, "/api/v1/tokens", json!({ "user": "admin" }))
        .await
        .problem(403, "forbidden");
    let secret = first["token"].as_str().unwrap();
    node.with_token(secret).get("/api/v1/sessions").await.is(200);
    as_alice(
        Method::DELETE,
        &format!("/api/v1/tokens/{}", first["id"].as_str().unwrap()),
        Value::Null,
    )
    .await
    .is(204);
    node.with_token(secret)
        .get("/api/v1/sessions")
        .await
        .problem(401, "unauthenticated");
}

/// Regression: setting one limit lifted all others.
#[tokio::test]
async fn patch_of_a_quota_changes_only_the_named_limits() {
    const DEFAULT: &str = "/api/v1/cluster/default-quota";
    const OWN: &str = "/api/v1/users/ada/quota";
    let node = Node::start().await;
    node.put(DEFAULT, json!({ "sessions": 3, "cpu": "4" }))
        .await
        .is(204);
    node.patch(DEFAULT, json!({ "disk": "20Gi", "cpu": null }))
        .await
        .is(204);
    assert_eq!(
        node.get(DEFAULT).await.ok(200),
        json!({ "sessions": 3, "disk": "20Gi" })
    );

    // The default limits do not become the user's own.
    node.user("ada", "user").await;
    node.put(OWN, json!({ "gpu": 1 })).await.is(200);
    let user = node.patch(OWN, json!({ "memory": "1Gi" })).await.ok(200);
    assert_eq!(user["quota"], json!({ "memory": "1Gi", "gpu": 1 }));
}
