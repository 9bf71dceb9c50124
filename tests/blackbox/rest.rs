//! The REST API through three nodes: all of them apply the same tokens, quotas, idempotency keys and events.
//!
//! Responses of a single node are tested in `crates/server/tests/server/http`.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use futures::future::join_all;
use regent_harness::wire::{Api, PASSWORD};
use regent_harness::{Dev, WAIT_TIMEOUT};
use reqwest::Method;
use serde_json::{Value, json};

#[tokio::test]
async fn all_nodes_serve_the_same_api() {
    let dev = Dev::start();
    revoked_tokens(&dev).await;
    quotas(&dev).await;
    repeated_requests(&dev).await;
    events(&dev).await;
}

/// Regression: with the feature `raw_value` of `serde_json`, such a body overflowed the stack of a node, without any token.
#[tokio::test]
async fn json_inside_of_a_string_is_not_parsed() {
    let mut nested = String::from("1");
    for _ in 0..150 {
        let text = nested.replace('\\', r"\u005c").replace('"', r"\u0022");
        let (open, close) = ("[".repeat(120), "]".repeat(120));
        nested = format!(r#"{open}{{"$serde_json::private::RawValue":"{text}"}}{close}"#);
    }
    let dev = Dev::single();
    let api = dev.api(0);
    let request = api.request(Method::POST, "agents/dev/commands");
    let request = request.header("content-type", "application/json");
    let body = format!(r#"{{"action":"a","payload":{nested}}}"#);
    api.send(request.body(body)).await.problem(400, "invalid_request");

    let payload = json!({ "$serde_json::private::RawValue": "x", "n": 985.690_694_632_869_5 });
    let sent = api.post(
        "agents/dev/commands",
        json!({ "action": "a", "payload": payload }),
    );
    assert_eq!(sent.await.ok(202)["payload"], payload);
}

/// A token that was revoked through one node is rejected by all nodes immediately.
async fn revoked_tokens(dev: &Dev) {
    dev.api(0).user("anna", "user").await;
    for round in 0..3 {
        let token = dev
            .api(round)
            .post("tokens", json!({ "user": "anna" }))
            .await
            .ok(201);
        let secret = token["token"].as_str().unwrap();
        for node in 0..3 {
            dev.api(node).with_token(secret).get("sessions").await.ok(200);
        }
        let path = format!("tokens/{}", token["id"].as_str().unwrap());
        assert_eq!(dev.api((round + 1) % 3).delete(&path).await.status, 204);
        for node in 0..3 {
            let revoked = dev.api(node).with_token(secret);
            revoked.get("sessions").await.problem(401, "unauthenticated");
        }
    }
}

/// Concurrent requests cannot exceed a quota. Prevents StreamSpace's fault 11: the check was not atomic.
async fn quotas(dev: &Dev) {
    let many = dev.api(0).user("many", "user").await;
    dev.api(0)
        .put("users/many/quota", json!({ "sessions": 3 }))
        .await
        .ok(200);
    let answers = join_all((0..9).map(|n| {
        let api = many.at(dev, n % 3);
        async move { api.post("sessions", json!({ "template": "sleep" })).await }
    }))
    .await;
    let (made, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(|answer| answer.status == 202);
    assert_eq!(made.len(), 3, "{refused:?}");
    for answer in refused {
        answer.problem(403, "quota_exceeded");
    }
}

/// Repeated requests with the same `Idempotency-Key` are applied once, even through different nodes.
async fn repeated_requests(dev: &Dev) {
    let body = json!({ "template": "sleep", "tags": ["once"] });
    let answers = join_all((0..6).map(|n| {
        let (api, body) = (dev.api(n % 3), body.clone());
        async move { api.post_once("sessions", "key", body).await.ok(202)["name"].clone() }
    }))
    .await;
    assert!(answers.iter().all(|name| *name == answers[0]), "{answers:?}");
    assert_eq!(dev.api(2).get("sessions?tag=once").await.ok(200)["total"], 1);

    let (here, there) = (dev.api(0), dev.api(1));
    here.agent(json!({ "agentId": "away" })).await;
    let user = json!({ "username": "bert", "password": PASSWORD });
    let manifest = json!({ "metadata": { "name": "once" }, "spec": { "command": ["true"] } });
    let lease = json!({ "holder": "h", "ttlMs": 60_000 });
    for (path, body, id) in [
        ("users", user, "username"),
        ("templates", manifest, "name"),
        ("tokens", json!({ "description": "t" }), "id"),
        ("agents/away/token", json!({}), "id"),
        ("agents/away/commands", json!({ "action": "a" }), "commandId"),
        ("leases/once/acquire", lease, "token"),
    ] {
        let first = here.post_once(path, "k", body.clone()).await;
        assert!(first.status < 300, "{path}: {}", first.text);
        let again = there.post_once(path, "k", body).await;
        assert_eq!(
            (again.status, &again.body[id]),
            (first.status, &first.body[id]),
            "{path}: {}",
            again.text
        );
    }
}

/// All nodes send the same events in the same order, so a client can resume its stream at any node.
async fn events(dev: &Dev) {
    let mut streams = Vec::new();
    for node in 0..3 {
        streams.push(Events::open(&dev.api(node), "?kinds=template", None).await);
    }
    let mut moving = Events::open(&dev.api(0), "?kinds=template", None).await;
    let mut seen = Vec::new();
    for round in 0..3 {
        for n in 0..4 {
            let name = format!("t{round}-{n}");
            let manifest = json!({ "metadata": { "name": name }, "spec": { "command": ["true"] } });
            dev.api(n % 3).post("templates", manifest).await.ok(201);
        }
        // Interrupt the stream after two of four events, and resume it at the next node.
        seen.extend([moving.next().await, moving.next().await]);
        let last = seen.last().unwrap().0.clone();
        moving = Events::open(&dev.api((round + 1) % 3), "?kinds=template", Some(&last)).await;
    }
    seen.extend(moving.until("t2-3").await);
    let ids: BTreeSet<&String> = seen.iter().map(|(id, _)| id).collect();
    assert_eq!((seen.len(), ids.len()), (12, 12), "{seen:?}");
    for stream in &mut streams {
        assert_eq!(stream.until("t2-3").await, seen);
    }
}

/// A stream of server-sent events.
struct Events {
    bytes: futures::stream::BoxStream<'static, reqwest::Result<Vec<u8>>>,
    text: String,
}

impl Events {
    async fn open(api: &Api, query: &str, last: Option<&str>) -> Self {
        let mut request = api.request(Method::GET, &format!("events{query}"));
        if let Some(last) = last {
            request = request.header("last-event-id", last);
        }
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let bytes = response.bytes_stream().map(|piece| piece.map(Vec::from)).boxed();
        Self {
            bytes,
            text: String::new(),
        }
    }

    /// Returns the ID and data of the next event.
    async fn next(&mut self) -> (String, Value) {
        tokio::time::timeout(WAIT_TIMEOUT, async {
            loop {
                while let Some((block, rest)) = self.text.split_once("\n\n") {
                    let field = |name: &str| {
                        block
                            .lines()
                            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
                    };
                    let found = field("data").map(|data| {
                        (
                            field("id").unwrap().to_owned(),
                            serde_json::from_str(data).unwrap(),
                        )
                    });
                    let rest = rest.to_owned();
                    self.text = rest;
                    if let Some(found) = found {
                        return found;
                    }
                }
                let piece = self.bytes.next().await.expect("the stream ended").unwrap();
                self.text.push_str(&String::from_utf8(piece).unwrap());
            }
        })
        .await
        .expect("received no event")
    }

    /// Returns all events up to the first one about this subject.
    async fn until(&mut self, subject: &str) -> Vec<(String, Value)> {
        let mut all = Vec::new();
        loop {
            let event = self.next().await;
            let last = event.1["subject"] == subject;
            all.push(event);
            if last {
                return all;
            }
        }
    }
}
