//! Tries each list that grants access with no entry, and without its key. Neither may admit anybody.

use serde_json::{Value, json};

use crate::harness::Node;

const TEMPLATE: &str = "/api/v1/templates/t";

fn manifest(mut spec: Value) -> Value {
    spec["command"] = json!(["true"]);
    spec["baseImage"] = json!("python:3");
    json!({ "metadata": { "name": "t" }, "spec": spec })
}

/// Regression: removing the last name from `allowedUsers` opened a template and its secrets to everybody.
#[tokio::test]
async fn no_list_of_a_template_opens_by_a_removal() {
    let node = Node::start().await;
    let mal = node.user("mal", "user").await;
    let size =
        |large: Value| json!({ "sizes": [{ "name": "small", "resources": { "memory": "1Mi" } }, large] });
    let reserved_size = size(json!({ "name": "large", "allowedGroups": ["staff"] }));
    let images = json!({ "allowImage": true, "allowedImages": ["python:*"] });
    let large = json!({ "size": "large" });
    let other_image = json!({ "image": "ruby:3" });

    // The restriction, its replacement, the status of that, and the request that must stay refused.
    for (before, after, status, request) in [
        (
            json!({ "allowedUsers": ["ada"] }),
            json!({ "allowedUsers": [] }),
            200,
            json!({}),
        ),
        (
            json!({ "allowedUsers": ["ada"] }),
            json!({ "allowedUsers": null }),
            400,
            json!({}),
        ),
        (json!({ "allowedUsers": ["ada"] }), json!({}), 409, json!({})),
        (
            json!({ "allowedGroups": ["staff"] }),
            json!({ "allowedGroups": [] }),
            200,
            json!({}),
        ),
        (json!({ "allowedGroups": [] }), json!({}), 409, json!({})),
        (
            json!({ "allowedUsers": [] }),
            json!({ "allowedUsers": [], "allowAll": true }),
            400,
            json!({}),
        ),
        (
            reserved_size.clone(),
            size(json!({ "name": "large", "allowedGroups": [] })),
            400,
            large.clone(),
        ),
        (
            reserved_size.clone(),
            size(json!({ "name": "large" })),
            409,
            large,
        ),
        (
            json!({ "sizes": [{ "name": "large", "allowedGroups": ["staff"] }] }),
            json!({}),
            409,
            json!({}),
        ),
        (
            images.clone(),
            json!({ "allowImage": true, "allowedImages": [] }),
            400,
            other_image.clone(),
        ),
        (images, json!({ "allowImage": true }), 409, other_image),
        (
            json!({ "allowExec": false }),
            json!({}),
            409,
            json!({ "env": { "A": "b" } }),
        ),
    ] {
        node.put(TEMPLATE, manifest(before.clone())).await.is(201);
        let replaced = node.put(TEMPLATE, manifest(after.clone())).await;
        assert_eq!(replaced.status, status, "{before} to {after}: {replaced:?}");

        let mut body = request;
        body["template"] = "t".into();
        body["whenFull"] = "queue".into();
        let created = mal.post("/api/v1/sessions", body).await;
        assert!(created.status >= 400, "{before} to {after}: {created:?}");
        node.delete(TEMPLATE).await.is(204);
    }
}

#[tokio::test]
async fn copy_keeps_an_empty_list_and_a_word_opens() {
    let node = Node::start().await;
    let mal = node.user("mal", "user").await;
    let closed = json!({ "allowedUsers": [], "allowExec": false, "sizes": [{ "name": "large", "allowedGroups": ["staff"] }] });
    node.put(TEMPLATE, manifest(closed)).await.is(201);
    let copy = node.get(TEMPLATE).await.ok(200)["manifest"].take();
    assert_eq!(copy["spec"]["allowedUsers"], json!([]));
    node.put(TEMPLATE, copy).await.is(200);
    mal.get(TEMPLATE).await.is(404);

    let open =
        json!({ "allowAll": true, "allowExec": true, "sizes": [{ "name": "large", "allowAll": true }] });
    node.put(TEMPLATE, manifest(open)).await.is(200);
    let body = json!({ "template": "t", "whenFull": "queue", "size": "large" });
    mal.post("/api/v1/sessions", body).await.is(202);
}

#[tokio::test]
async fn no_other_list_admits_anybody_if_it_is_empty() {
    let node = Node::start().await;
    let (_agent, mal) = (node.idle_agent("a").await, node.user("mal", "user").await);
    let register = async |mut body: Value| {
        body["agentId"] = "a".into();
        node.post("/api/v1/agents/register", body).await.ok(200)
    };
    let start = async |template: &str| {
        mal.post("/api/v1/sessions", json!({ "template": template }))
            .await
    };

    // Users and senders of an agent.
    register(json!({ "allowedUsers": ["mal"], "senders": { "users": ["mal"] } })).await;
    let emptied = register(json!({ "allowedUsers": [], "allowedGroups": [], "senders": {} })).await;
    start("sleep").await.problem(503, "no_agents_available");
    assert_eq!(emptied["reserved"], true);
    mal.post("/api/v1/agents/a/commands", json!({ "action": "deploy" }))
        .await
        .is(403);
    register(json!({ "allowAll": true })).await;
    start("sleep").await.is(202);

    // Writers of a shared folder.
    let folders = json!({ "folders": [{ "name": "team", "mountPath": "/team", "writers": [] }] });
    node.put(TEMPLATE, manifest(folders)).await.is(201);
    let queued = mal
        .post(
            "/api/v1/sessions",
            json!({ "template": "t", "name": "s", "whenFull": "queue" }),
        )
        .await;
    queued.is(202);
    assert_eq!(
        mal.get("/api/v1/sessions/s").await.ok(200)["folders"][0]["writable"],
        false
    );

    // Holders of reserved lease names.
    let prefix = node
        .put(
            "/api/v1/lease-prefixes/prod%2F",
            json!({ "users": [], "agents": [] }),
        )
        .await;
    assert!(prefix.status < 300, "{prefix:?}");
    let lease = json!({ "holder": "mal", "ttlMs": 5000 });
    mal.post("/api/v1/leases/prod%2Fx/acquire", lease).await.is(403);

    // Claims of a rule of an identity provider.
    let provider = json!({
        "issuer": "https://id.example.org", "audiences": ["regent"], "userClaim": "sub",
        "rules": [{ "claims": {}, "role": "user" }],
    });
    let refused = node.put("/api/v1/identity-providers/p", provider).await.is(400);
    assert_eq!(refused.fields(), ["rules[0].claims"]);
}
