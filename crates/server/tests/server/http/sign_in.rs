//! Identity providers and the sign-in through them. The story `providers.txt` has the rules for users.

use std::collections::BTreeMap;

use regent_harness::eventually;
use regent_harness::wire::HttpResponse;
use reqwest::{Method, Url};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::issuer::{Issuer, Key, base64, changed, unsigned};
use crate::harness::Node;

pub(super) const PROVIDER: &str = "/api/v1/identity-providers/corp";

pub(super) async fn start() -> (Node, Issuer) {
    let (node, issuer) = (Node::start().await, Issuer::start().await);
    node.put(PROVIDER, issuer.spec(json!({}))).await.is(200);
    (node, issuer)
}

pub(super) async fn auth(node: &Node, path: &str, body: Value) -> HttpResponse {
    node.with_token("")
        .post(&format!("/api/v1/auth/{path}"), body)
        .await
}

pub(super) async fn exchange(node: &Node, jwt: &str) -> HttpResponse {
    auth(node, "jwt", json!({ "jwt": jwt })).await
}

pub(super) async fn me(node: &Node, login: &HttpResponse) -> HttpResponse {
    let token = login.body["token"].as_str().unwrap();
    node.with_token(token).get("/api/v1/auth/me").await
}

/// Begins a code flow. Returns the query of the login page, and the body that finishes the flow.
pub(super) async fn begin(node: &Node) -> (BTreeMap<String, String>, Value) {
    let body = json!({ "provider": "corp", "origin": node.origin() });
    let begun = auth(node, "oidc", body.clone()).await.ok(200);
    let url = Url::parse(begun["url"].as_str().unwrap()).unwrap();
    let query: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
    let rest = json!({ "verifier": begun["verifier"], "state": query["state"], "code": "one" });
    (query, changed(body, rest))
}

#[tokio::test]
async fn jwt_creates_a_user_with_role_and_groups() {
    let (node, issuer) = start().await;
    let first = exchange(&node, &issuer.jwt(json!({}))).await.is(200);
    let user = me(&node, &first).await.ok(200);
    assert_eq!(user["username"], "carol@example.org");
    assert_eq!(
        (&user["role"], &user["groups"]),
        (&json!("user"), &json!(["corp:staff"]))
    );
    let password = json!({ "username": "carol@example.org", "password": "" });
    auth(&node, "login", password).await.is(401);

    // All claims of a rule must match, and the first such rule decides.
    for (level, role) in [
        (json!(33), "user"),
        (json!("3"), "operator"),
        (json!(3), "operator"),
    ] {
        let jwt = issuer.jwt(json!({ "groups": ["staff", "ops"], "org": { "level": level } }));
        let login = exchange(&node, &jwt).await.is(200);
        assert_eq!(
            (&login.body["user"]["id"], &login.body["user"]["role"]),
            (&user["id"], &json!(role))
        );
    }

    let last = exchange(&node, &issuer.jwt(json!({}))).await.is(200);
    node.delete(PROVIDER).await.is(204);
    me(&node, &last).await.is(401);
    exchange(&node, &issuer.jwt(json!({}))).await.is(401);
}

#[tokio::test]
async fn invalid_jwts_are_refused_without_a_write() {
    let (node, issuer) = start().await;
    let claims = issuer.claims(json!({}));
    let message = unsigned(&json!({ "alg": "HS256", "kid": "first" }), &claims);
    let secret = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, issuer.behaviour.lock().key.public());
    let just_now = jsonwebtoken::get_current_timestamp() - 5;
    let mut jwts = vec![
        "not a JWT".to_owned(),
        format!("{}.", unsigned(&json!({ "alg": "none" }), &claims)),
        format!("{}.", unsigned(&json!({ "alg": "ES256" }), &claims)),
        format!(
            "{message}.{}",
            base64(ring::hmac::sign(&secret, message.as_bytes()))
        ),
        Key::new("first").sign(&claims),
    ];
    for header in [
        json!({ "typ": "logout+jwt" }),
        json!({ "typ": "application/secevent+JWT" }),
        json!({ "crit": ["b64"] }),
    ] {
        jwts.push(issuer.behaviour.lock().key.sign_with(header, &claims));
    }
    for (claim, values) in [
        (
            "events",
            json!([{ "http://schemas.openid.net/event/backchannel-logout": {} }]),
        ),
        ("typ", json!(["Logout", "Refresh"])),
        ("iss", json!([null, "https://other.example", [issuer.url]])),
        ("aud", json!([null, "other", "console", [], 1])),
        ("exp", json!([null, just_now, 1, "4000000000"])),
        ("nbf", json!([u32::MAX, "1"])),
        ("sub", json!([null, "", 1])),
        ("email", json!([null, ""])),
        ("email_verified", json!([false, null, 0, "False"])),
        ("groups", json!([null, ["guests"], "staffing"])),
    ] {
        let values = values.as_array().unwrap().iter();
        jwts.extend(values.map(|value| issuer.jwt(json!({ claim: value }))));
    }
    let revision = |reply: HttpResponse| reply.header("x-regent-index").parse::<usize>().unwrap();
    let before = revision(node.get("/api/v1/users").await);
    for jwt in &jwts {
        let reply = exchange(&node, jwt).await;
        assert_eq!(reply.status, 401, "{jwt}: {reply:?}");
    }
    // A new node writes a few entries of its own.
    assert!(revision(node.get("/api/v1/users").await) < before + 4);
    exchange(&node, &issuer.jwt(json!({ "aud": ["other", "regent"] })))
        .await
        .is(200);
}

#[tokio::test]
async fn providers_of_one_issuer_use_their_own_keys_and_audiences() {
    let (node, issuer) = start().await;
    let key = Key::new("fixed");
    let fixed = json!({ "audiences": ["fixed"], "keys": { "keys": [key.jwk()] } });
    let listed = json!({ "audiences": ["listed"], "jwksUrl": format!("{}/keys", issuer.url) });
    for (name, changes) in [("fixed", fixed), ("listed", listed)] {
        let spec = changed(
            issuer.spec(changes),
            json!({ "userClaim": "sub", "clientId": null, "clientSecret": null }),
        );
        node.put(&format!("/api/v1/identity-providers/{name}"), spec)
            .await
            .is(200);
    }
    // Neither needs the discovery document, which is refused for another issuer.
    issuer.behaviour.lock().discovery["issuer"] = json!("https://other.example");
    let claims = issuer.claims(json!({ "aud": "fixed", "sub": "system:serviceaccount:ci:job" }));
    let login = exchange(&node, &key.sign(&claims)).await.is(200);
    assert!(
        login.body["user"]["username"]
            .as_str()
            .unwrap()
            .starts_with("system-serviceaccount-ci-job--")
    );
    exchange(&node, &issuer.jwt(json!({ "aud": "listed" })))
        .await
        .is(200);
    exchange(&node, &issuer.jwt(json!({ "aud": "fixed" })))
        .await
        .is(401);
    let device = auth(&node, "device", json!({ "provider": "corp" })).await;
    device.problem(502, "provider_unreachable");
    let offered = node.with_token("").get("/api/v1/auth/providers").await;
    assert_eq!(offered.body, json!({ "providers": [{ "name": "corp" }] }));
}

#[tokio::test]
async fn https_needs_a_trusted_ca_and_allows_no_plain_endpoints() {
    let (node, issuer) = start().await;
    let (url, ca) = issuer.with_tls().await;
    let jwt = issuer.jwt(json!({ "iss": url }));
    for (ca, keys, status) in [
        (None, &url, 502),
        (Some(&ca), &issuer.url, 502),
        (Some(&ca), &url, 200),
    ] {
        issuer.behaviour.lock().discovery = json!({ "issuer": url, "jwks_uri": format!("{keys}/keys") });
        node.put(PROVIDER, issuer.spec(json!({ "issuer": url, "ca": ca })))
            .await
            .is(200);
        exchange(&node, &jwt).await.is(status);
    }
}

#[tokio::test]
async fn keys_rotate_and_outlast_their_provider() {
    let (node, issuer) = start().await;
    let old = issuer.jwt(json!({}));
    let login = exchange(&node, &old).await.is(200);
    issuer.behaviour.lock().key = Key::new("second");
    exchange(&node, &issuer.jwt(json!({}))).await.is(200);
    exchange(&node, &old).await.is(401);

    issuer.behaviour.lock().is_down = true;
    let (began, claims) = (std::time::Instant::now(), issuer.claims(json!({})));
    for n in 0..20 {
        exchange(&node, &Key::new(&n.to_string()).sign(&claims))
            .await
            .is(401);
    }
    let fetches = issuer.behaviour.lock().key_fetches as u64;
    assert!(fetches <= 5 + began.elapsed().as_secs() / 5, "{fetches} fetches");
    me(&node, &login).await.is(200);
    exchange(&node, &issuer.jwt(json!({}))).await.is(200);
}

#[tokio::test]
async fn failures_and_repetitions_are_limited() {
    let (node, issuer) = start().await;
    // The first JWT succeeds, the second fails.
    for jwt in [
        issuer.jwt(json!({})),
        issuer.jwt(json!({ "groups": [], "sub": "2" })),
    ] {
        eventually("the limit applies", async || {
            for _ in 0..130 {
                if exchange(&node, &jwt).await.status == 429 {
                    return Some(());
                }
            }
            None
        })
        .await;
    }
    exchange(&node, &issuer.jwt(json!({ "email": "dave", "sub": "3" })))
        .await
        .is(200);
}

#[tokio::test]
async fn code_flow_works_once_for_the_browser_that_began_it() {
    let (node, issuer) = start().await;
    let (query, flow) = begin(&node).await;
    assert_eq!(query["redirect_uri"], node.url("/console/callback/corp"));
    assert_eq!(
        (&*query["scope"], &*query["code_challenge_method"]),
        ("openid email", "S256")
    );
    let finish = async |changes: Value| auth(&node, "oidc/token", changed(flow.clone(), changes)).await;

    // Another browser has neither the state nor the nonce of this one.
    issuer.confirm(json!({ "nonce": query["nonce"] }));
    let (other_query, other) = begin(&node).await;
    finish(json!({ "state": other_query["state"] })).await.is(401);
    finish(json!({ "verifier": other["verifier"] })).await.is(401);
    auth(&node, "oidc/token", other).await.is(401);
    for wrong in [
        json!({ "nonce": null }),
        json!({ "aud": "regent" }),
        json!({ "azp": "other" }),
    ] {
        issuer.confirm(changed(json!({ "nonce": query["nonce"] }), wrong));
        finish(json!({})).await.is(401);
    }

    issuer.confirm(json!({ "nonce": query["nonce"] }));
    let login = finish(json!({})).await.is(200);
    assert!(!login.headers.contains_key("set-cookie"));
    let redeemed = issuer.behaviour.lock().redeemed.clone();
    assert_eq!(
        base64(Sha256::digest(&redeemed["code_verifier"])),
        query["code_challenge"]
    );
    assert_eq!(redeemed["authorization"], "Basic Y29uc29sZTpodW50ZXIy");

    // Neither the same code nor a new one works again, also after a logout.
    let token = login.body["token"].as_str().unwrap();
    node.with_token(token)
        .post("/api/v1/auth/logout", Value::Null)
        .await
        .is(204);
    for code in ["one", "two"] {
        let reply = finish(json!({ "code": code })).await.is(401);
        assert!(
            reply.body["detail"]
                .as_str()
                .unwrap()
                .contains("finished already")
        );
    }
}

#[tokio::test]
async fn old_code_flow_is_refused() {
    let (node, issuer) = start().await;
    let (_, flow) = begin(&node).await;
    let derive = |purpose| base64(Sha256::digest(format!("{purpose} corp 1000.a")));
    issuer.confirm(json!({ "nonce": derive("nonce") }));
    let old = changed(flow, json!({ "verifier": "1000.a", "state": derive("state") }));
    let reply = auth(&node, "oidc/token", old).await.is(401);
    assert!(reply.body["detail"].as_str().unwrap().contains("expired"));
}

#[tokio::test]
async fn browsers_are_not_sent_to_foreign_addresses() {
    let node =
        Node::start_with(|options| options.console_url = Some("https://regent.example/".to_owned())).await;
    let issuer = Issuer::start().await;
    node.put(PROVIDER, issuer.spec(json!({}))).await.is(200);
    let (_, flow) = begin(&node).await;
    let from =
        async |origin: &str| auth(&node, "oidc", json!({ "provider": "corp", "origin": origin })).await;
    for origin in [
        "https://evil.example",
        "https://regent.example.evil.example",
        &format!("{}@evil.example", node.origin()),
    ] {
        assert_eq!(from(origin).await.is(400).fields(), ["origin"]);
        let finish = changed(flow.clone(), json!({ "origin": origin }));
        auth(&node, "oidc/token", finish).await.is(400);
    }
    from("https://regent.example").await.is(200);

    issuer.behaviour.lock().discovery["authorization_endpoint"] = json!("javascript:alert(1)");
    node.put(PROVIDER, issuer.spec(json!({}))).await.is(200);
    from("https://regent.example").await.is(502);
}

#[tokio::test]
async fn device_flow_follows_the_provider() {
    let (node, issuer) = start().await;
    let begun = auth(&node, "device", json!({ "provider": "corp" })).await.ok(200);
    assert_eq!(
        (&begun["userCode"], &begun["intervalMs"]),
        (&json!("AB-CD"), &json!(5_000))
    );
    let body = json!({ "provider": "corp", "deviceCode": begun["deviceCode"] });
    for (error, status, interval) in [
        ("authorization_pending", 202, Value::Null),
        ("slow_down", 202, json!(15_000)),
        ("access_denied", 401, Value::Null),
        ("expired_token", 401, Value::Null),
    ] {
        issuer.behaviour.lock().answer = json!({ "error": error });
        let reply = auth(&node, "device/token", body.clone()).await.is(status);
        assert_eq!(reply.body["intervalMs"], interval);
    }
    issuer.behaviour.lock().answer = json!({ "id_token": "a".repeat(1 << 20) });
    auth(&node, "device/token", body.clone()).await.is(502);
    // Regression: claims in a list caused a panic.
    let list = issuer
        .behaviour
        .lock()
        .key
        .sign(&json!([u32::MAX, 1, "1", issuer.url, "console"]));
    issuer.behaviour.lock().answer = json!({ "id_token": list });
    auth(&node, "device/token", body.clone()).await.is(401);
    issuer.confirm(json!({}));
    me(&node, &auth(&node, "device/token", body).await.is(200))
        .await
        .is(200);
}

#[tokio::test]
async fn client_secret_is_never_shown() {
    let (node, issuer) = start().await;
    let applied = node
        .put(
            PROVIDER,
            issuer.spec(json!({ "deviceClientId": "tv", "deviceClientSecret": "hunter2" })),
        )
        .await
        .is(200);
    assert_eq!(applied.body["hasClientSecret"], true);
    let events = node.request(Method::GET, "/api/v1/events?after=oldest&kinds=provider");
    let (mut events, mut shown) = (events.send().await.unwrap(), String::new());
    while !shown.contains("deviceClientId") || !shown.ends_with('\n') {
        shown.push_str(&String::from_utf8_lossy(&events.chunk().await.unwrap().unwrap()));
    }
    let list = node.get("/api/v1/identity-providers").await.ok(200);
    serde_json::from_value::<regent_types::provider::IdentityProviderList>(list.clone()).unwrap();
    let all = format!(
        "{shown} {} {list} {}",
        applied.body,
        node.get(PROVIDER).await.ok(200)
    );
    assert!(!all.contains("hunter2"), "{all}");
}

#[tokio::test]
async fn unsafe_settings_are_refused() {
    let (node, issuer) = start().await;
    let rules = |claims: Value, role: &str| json!({ "rules": [{ "claims": claims, "role": role }] });
    let private = changed(Key::new("a").jwk(), json!({ "d": "AA" }));
    for (field, changes) in [
        ("rules[0].claims", rules(json!({}), "user")),
        ("rules[0].claims", rules(json!({ "a": null }), "user")),
        ("rules[0].claims", rules(json!({ "a": ["b", "*"] }), "user")),
        ("rules[0].claims", rules(json!({ "a": [["b"]] }), "user")),
        ("rules[0].role", rules(json!({ "a": 1 }), "agent")),
        ("issuer", json!({ "issuer": "http://login.example" })),
        ("jwksUrl", json!({ "jwksUrl": "http://localhost.example/keys" })),
        (
            "audiences",
            json!({ "audiences": [], "clientId": null, "clientSecret": null }),
        ),
        (
            "keys",
            json!({ "keys": { "keys": [{ "kty": "oct", "k": "AAAA" }] } }),
        ),
        ("keys", json!({ "keys": { "keys": [private] } })),
        ("deviceClientSecret", json!({ "deviceClientSecret": "a" })),
        ("ca", json!({ "ca": "none" })),
    ] {
        assert_eq!(
            node.put(PROVIDER, issuer.spec(changes)).await.is(400).fields(),
            [field]
        );
    }
}

#[tokio::test]
async fn stale_copy_of_a_provider_is_a_conflict() {
    let (node, issuer) = start().await;
    let revision = node.get(PROVIDER).await.ok(200)["revision"].take();
    let copy = changed(issuer.spec(json!({})), json!({ "revision": revision }));
    node.put(PROVIDER, copy.clone()).await.is(200);
    node.put(PROVIDER, copy).await.problem(412, "changed");
    node.put(PROVIDER, issuer.spec(json!({}))).await.is(200);
}
