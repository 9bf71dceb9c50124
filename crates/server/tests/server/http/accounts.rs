//! Users of identity providers: their names, quotas and links, and the end of their access.

use regent_harness::eventually;
use regent_harness::wire::{HttpResponse, PASSWORD};
use serde_json::{Value, json};

use super::issuer::Issuer;
use super::sign_in::{PROVIDER, auth, exchange, me, start};
use crate::harness::Node;

async fn sign_in(node: &Node, issuer: &Issuer, subject: &str, name: &str) -> HttpResponse {
    exchange(node, &issuer.jwt(json!({ "sub": subject, "email": name }))).await
}

/// Returns the user name of a login, with `#` for a generated suffix.
fn name_of(login: &HttpResponse) -> String {
    let name = login.body["user"]["username"].as_str().unwrap();
    name.rsplit_once("--")
        .map_or(name.to_owned(), |(stem, _)| format!("{stem}#"))
}

#[tokio::test]
async fn every_account_gets_a_name() {
    let (node, issuer) = start().await;
    for (claim, name) in [
        ("jürgen", "jurgen#"),
        ("jurgen", "jurgen"),
        ("Иван", "ivan#"),
        ("李雷@example.com", "li-lei#"),
        ("@", "user#"),
        ("admin", "admin#"),
        ("Admin", "admin#"),
        ("system", "system#"),
    ] {
        let login = sign_in(&node, &issuer, claim, claim).await.is(200);
        assert_eq!(
            (&*name_of(&login), &login.body["user"]["displayName"]),
            (name, &json!(claim))
        );
        let own = node.with_token(login.body["token"].as_str().unwrap());
        assert!(
            own.post(
                "/api/v1/sessions",
                json!({ "template": "sleep", "whenFull": "queue" })
            )
            .await
            .status
                < 300
        );
    }
    let login = exchange(&node, &issuer.jwt(json!({ "name": "Zoë\u{202e}\n" }))).await;
    assert_eq!(login.ok(200)["user"]["displayName"], "Zoë");
}

#[tokio::test]
async fn listed_name_admits_only_its_owner() {
    let ((node, corp), partner) = (start().await, Issuer::start().await);
    let spec = json!({ "command": ["true"], "allowedUsers": ["cfo@corp.example", "ceo@corp.example"] });
    node.post(
        "/api/v1/templates",
        json!({ "metadata": { "name": "books" }, "spec": spec }),
    )
    .await
    .is(201);
    let expect = async |issuer, claim, name: &str, is_admitted| {
        let login = sign_in(&node, issuer, claim, claim).await.is(200);
        let seen = node
            .with_token(login.body["token"].as_str().unwrap())
            .get("/api/v1/templates/books")
            .await;
        assert_eq!((&*name_of(&login), seen.status == 200), (name, is_admitted));
    };
    expect(&corp, "CFO@corp.example", "cfo#", false).await;
    expect(&corp, "_cfo@corp.example", "cfo#", false).await;
    expect(&corp, "cfo@corp.example", "cfo@corp.example", true).await;
    node.delete("/api/v1/users/cfo@corp.example").await.is(204);
    expect(&corp, "cfo@corp.example", "cfo@corp.example", false).await;

    node.put("/api/v1/identity-providers/partner", partner.spec(json!({})))
        .await
        .is(200);
    expect(&partner, "ceo@corp.example", "ceo#", false).await;
    expect(&partner, "CEO@corp.example", "ceo#", false).await;
    node.put(PROVIDER, corp.spec(json!({ "ownedNames": ["*@corp.example"] })))
        .await
        .is(200);
    expect(&partner, "cto@Corp.example", "cto#", false).await;
    expect(&partner, "pat@partner.example", "pat@partner.example", false).await;
    expect(&corp, "ceo@corp.example", "ceo@corp.example", true).await;
}

#[tokio::test]
async fn linked_users_keep_their_ids() {
    let ((node, old), new) = (start().await, Issuer::start().await);
    let link = async |body: Value| node.post(&format!("{PROVIDER}/link"), body).await;
    let id = async |issuer, subject, name| {
        sign_in(&node, issuer, subject, name).await.ok(200)["user"]["id"].take()
    };
    let (anna, ivan) = (id(&old, "1", "anna").await, id(&old, "2", "Иван").await);

    node.put(PROVIDER, new.spec(json!({}))).await.is(200);
    assert!(
        sign_in(&node, &new, "1", "anna")
            .await
            .ok(401)
            .to_string()
            .contains("regent provider link")
    );
    for linked in [2, 0] {
        assert_eq!(link(json!({ "from": "corp" })).await.ok(200)["linked"], linked);
    }
    let login = sign_in(&node, &new, "1", "renamed").await;
    assert_eq!(me(&node, &login).await.ok(200)["id"], anna);

    link(json!({ "user": "anna", "subject": "2" })).await.is(409);
    link(json!({ "user": "admin", "subject": "3" })).await.is(409);
    link(json!({ "user": "anna", "subject": "3" })).await.is(200);
    me(&node, &login).await.is(401);
    assert_eq!(id(&new, "3", "anna").await, anna);
    assert_ne!(id(&new, "1", "anna").await, anna);

    // Two users have claimed the name anna.
    link(json!({ "user": "anna", "byName": true })).await.is(409);
    link(json!({ "from": "corp", "byName": true })).await.is(200);
    link(json!({ "from": "corp", "byName": true })).await.is(409);
    link(json!({ "from": "typo" })).await.is(400);
    sign_in(&node, &new, "4", "anna").await.is(401);
    assert_eq!(id(&new, "5", "Иван").await, ivan);
    assert_ne!(id(&new, "6", "Иван").await, ivan);

    // Regression: she would have got the account of a colleague.
    assert_eq!(id(&new, "7", "mallory").await, id(&new, "7", "newhire").await);
    link(json!({ "user": "mallory", "byName": true })).await.is(200);
    sign_in(&node, &new, "8", "newhire").await.is(401);

    node.user("local", "operator").await;
    link(json!({ "user": "local" })).await.is(400);
    link(json!({ "user": "local", "byName": true })).await.is(200);
    auth(
        &node,
        "login",
        json!({ "username": "local", "password": PASSWORD }),
    )
    .await
    .is(401);
    assert_eq!(name_of(&sign_in(&node, &new, "7", "Local").await), "local");

    node.put("/api/v1/identity-providers/other", old.spec(json!({})))
        .await
        .is(200);
    node.post("/api/v1/identity-providers/other/link", json!({ "from": "corp" }))
        .await
        .is(400);
}

#[tokio::test]
async fn quota_follows_the_rule_until_an_admin_sets_one() {
    let (node, issuer) = start().await;
    for (of_rule, expected) in [(1, 1), (2, 2), (3, 9)] {
        let rules =
            json!([{ "claims": { "groups": "staff" }, "role": "user", "quota": { "sessions": of_rule } }]);
        node.put(PROVIDER, issuer.spec(json!({ "rules": rules })))
            .await
            .is(200);
        if expected == 9 {
            node.put("/api/v1/users/anna/quota", json!({ "sessions": 9 }))
                .await
                .is(200);
        }
        assert_eq!(
            sign_in(&node, &issuer, "1", "anna").await.ok(200)["user"]["quota"]["sessions"],
            expected
        );
    }
}

#[tokio::test]
async fn access_ends_with_its_rule() {
    let (node, issuer) = start().await;
    let rule = |team, role| json!({ "claims": { "team": team }, "role": role });
    let (a, b, lower) = (rule("a", "operator"), rule("b", "operator"), rule("c", "user"));
    let apply = async |rules| {
        node.put(PROVIDER, issuer.spec(json!({ "rules": rules })))
            .await
            .is(200)
    };
    let log_in = async |team| {
        exchange(&node, &issuer.jwt(json!({ "email": "olga", "team": team })))
            .await
            .is(200)
    };
    for (rules, status) in [
        (json!([b, a, lower]), 200),
        (json!([b]), 401),
        (json!([lower, a, b]), 401),
    ] {
        apply(json!([a, b])).await;
        let first = log_in("a").await;
        log_in("b").await;
        apply(rules).await;
        me(&node, &first).await.is(status);
    }
    assert_eq!(
        node.get("/api/v1/users").await.ok(200)["users"][1]["role"],
        "user"
    );

    let login = log_in("a").await;
    let olga = node.with_token(login.body["token"].as_str().unwrap());
    olga.post("/api/v1/tokens", json!({ "permanent": true }))
        .await
        .is(403);
    for (lifetime, status) in [(None, 400), (Some("1h"), 201)] {
        node.post("/api/v1/tokens", json!({ "user": "olga", "expiresIn": lifetime }))
            .await
            .is(status);
    }
    for (role, status, result) in [
        ("admin", 409, "operator"),
        ("user", 200, "user"),
        ("admin", 200, "operator"),
    ] {
        node.put("/api/v1/users/olga/role", json!({ "role": role }))
            .await
            .is(status);
        assert_eq!(me(&node, &login).await.ok(200)["role"], result);
        assert_eq!(log_in("a").await.body["user"]["role"], result);
    }
}

#[tokio::test]
async fn refused_person_loses_earlier_logins() {
    let (node, issuer) = start().await;
    let rules = json!([{ "claims": { "groups": "ops" }, "role": "operator" }]);
    node.put(PROVIDER, issuer.spec(json!({ "rules": rules })))
        .await
        .is(200);
    let log_in = async |claims| {
        issuer.confirm(claims);
        super::vendors::device_login(&node).await
    };
    let login = log_in(json!({ "groups": ["ops"] })).await.is(200);
    let left = json!({ "groups": ["sales"] });
    exchange(&node, &issuer.jwt(left.clone())).await.is(401);
    log_in(json!({ "sub": "stranger", "groups": [] })).await.is(401);
    log_in(json!({ "groups": null, "_claim_names": { "groups": "src" } }))
        .await
        .is(401);
    assert_eq!(me(&node, &login).await.ok(200)["groups"], json!(["corp:ops"]));

    log_in(left).await.is(401);
    me(&node, &login).await.is(401);
    let user = &node.get("/api/v1/users").await.ok(200)["users"][1];
    assert_eq!(json!([user["role"], user["groups"]]), json!(["user", []]));
}

#[tokio::test]
async fn test_predicts_a_sign_in_and_creates_nothing() {
    let (node, issuer) = start().await;
    let test = async |body| node.post(&format!("{PROVIDER}/test"), body).await.ok(200);
    let refused = test(json!({ "jwt": issuer.jwt(json!({ "aud": "other" })) })).await;
    assert!(
        refused["claims"]["aud"] == "other" && refused["user"].is_null() && refused["refusal"].is_string()
    );
    issuer.confirm(json!({ "email": "jörgen" }));
    let result = test(json!({ "deviceCode": "a" })).await;
    assert_eq!(
        json!([result["rule"], result["missingClaims"]]),
        json!([1, ["/org/level"]])
    );
    for table in ["users", "tokens"] {
        assert_eq!(node.get(&format!("/api/v1/{table}")).await.ok(200)["total"], 1);
    }
    let login = sign_in(&node, &issuer, "1", "jörgen").await.ok(200);
    for field in ["username", "role", "groups"] {
        assert_eq!(result["user"][field], login["user"][field]);
    }
}

/// Polls with a crafted code used up the logins of an account, and parallel logins counted as failures.
#[tokio::test]
async fn valid_logins_are_not_refused_early() {
    let (node, issuer) = start().await;
    issuer.behaviour.lock().answer = json!({ "error": "authorization_pending" });
    for code in ["corp 1", "account corp 1"].repeat(120) {
        auth(
            &node,
            "device/token",
            json!({ "provider": "corp", "deviceCode": code }),
        )
        .await
        .is(202);
    }
    let jwt = issuer.jwt(json!({}));
    for login in futures::future::join_all((0..25).map(|_| exchange(&node, &jwt))).await {
        login.is(200);
        auth(&node, "device", json!({ "provider": "corp" })).await.is(200);
    }
}

#[tokio::test]
async fn successful_requests_of_an_address_are_limited() {
    let (node, _issuer) = start().await;
    let anonymous = node.with_token("");
    eventually("the limit applies", async || {
        let replies =
            futures::future::join_all((0..50).map(|_| anonymous.get("/api/v1/auth/providers"))).await;
        replies.into_iter().find(|reply| reply.status == 429)
    })
    .await;
}
