//! Tests the parts of the rules for templates and sharing that the node decides. The stories of `regent-state` have the rest.

use serde_json::{Value, json};

use crate::harness::Node;

async fn put_template(node: &Node, rules: Value) {
    let mut spec = json!({ "command": ["true"], "env": [{ "name": "PW", "value": "hunter2" }] });
    spec.as_object_mut()
        .unwrap()
        .extend(rules.as_object().unwrap().clone());
    let manifest = json!({ "metadata": { "name": "t" }, "spec": spec });
    assert!(node.put("/api/v1/templates/t", manifest).await.status < 300);
}

#[tokio::test]
async fn only_operators_see_the_patch_of_a_pod() {
    let node = Node::start().await;
    let user = node.user("mal", "user").await;
    let patch = json!({ "spec": { "serviceAccountName": "payroll" } });
    put_template(&node, json!({ "baseImage": "web:1", "podTemplate": patch })).await;
    for path in ["/api/v1/templates", "/api/v1/templates/t"] {
        assert!(node.get(path).await.is(200).body.to_string().contains("payroll"));
        assert!(!user.get(path).await.is(200).body.to_string().contains("payroll"));
    }
}

/// Regression: `GET /sessions/{name}` showed the secrets of the template to any user who had created a session.
#[tokio::test]
async fn template_secrets_stay_out_of_sessions() {
    let node = Node::start().await;
    let (_agent, mal) = (node.idle_agent("a").await, node.user("mal", "user").await);
    let create = async |field: &str, value: Value| {
        let body = json!({ "template": "t", field: value });
        mal.post("/api/v1/sessions", body).await
    };
    put_template(&node, json!({})).await;
    let created = create("env", json!({ "OWN": "a" })).await.is(202);
    let path = format!("/api/v1/sessions/{}", created.body["name"].as_str().unwrap());
    let session = mal.get(&path).await.is(200);
    assert_eq!(session.body["program"]["env"], json!({ "OWN": "a" }));
    let commands = mal.get("/api/v1/commands").await.is(200);
    assert_eq!(commands.body["commands"][0]["action"], "start_session");
    assert!(!format!("{created:?} {session:?} {commands:?}").contains("hunter2"));

    put_template(&node, json!({ "allowExec": false })).await;
    assert_eq!(create("args", json!([])).await.is(400).fields(), ["args"]);
    assert_eq!(create("env", json!({ "A": "b" })).await.is(400).fields(), ["env"]);
    create("tags", json!([])).await.is(202);

    // The refusal of a variable would reveal the template.
    put_template(
        &node,
        json!({ "allowExec": true, "allowEnv": false, "allowedGroups": ["staff"] }),
    )
    .await;
    create("env", json!({ "A": "b" }))
        .await
        .problem(404, "template_not_found");
    let user = node
        .put("/api/v1/users/mal/groups", json!({ "groups": ["staff"] }))
        .await;
    assert_eq!(user.ok(200)["groups"], json!(["staff"]));
    create("tags", json!([])).await.is(202);
}

#[tokio::test]
async fn parameters_become_variables_also_if_locked() {
    let node = Node::start().await;
    let mal = node.user("mal", "user").await;
    let create = async |values: Value, env: Value| {
        let body = json!({ "template": "t", "whenFull": "queue", "parameters": values, "env": env });
        let created = mal.post("/api/v1/sessions", body).await;
        match created.body["name"].as_str() {
            Some(name) => mal.get(&format!("/api/v1/sessions/{name}")).await.ok(200)["program"]["env"].take(),
            None => created.ok(400)["fields"][0]["field"].take(),
        }
    };
    let size = json!({ "name": "SIZE", "default": "s", "choices": ["s", "l"] });
    put_template(
        &node,
        json!({ "allowEnv": false, "allowExec": false, "parameters": [{ "name": "KEY" }, size] }),
    )
    .await;
    for (values, expected) in [
        (json!({ "KEY": "a\nb" }), json!({ "KEY": "a\nb", "SIZE": "s" })),
        (
            json!({ "KEY": "", "SIZE": "l" }),
            json!({ "KEY": "", "SIZE": "l" }),
        ),
        (json!({}), json!("parameters.KEY")),
        (json!({ "KEY": "$(PW)" }), json!("parameters.KEY")),
        (json!({ "KEY": "\0" }), json!("parameters.KEY")),
        (json!({ "KEY": "a", "SIZE": "xl" }), json!("parameters.SIZE")),
        (json!({ "KEY": "a", "PW": "mine" }), json!("parameters.PW")),
    ] {
        assert_eq!(create(values, json!({})).await, expected);
    }
    put_template(&node, json!({ "allowExec": true, "parameters": [size] })).await;
    assert_eq!(create(json!({}), json!({})).await, json!({ "SIZE": "s" }));
    assert_eq!(
        create(json!({}), json!({ "SIZE": "xl" })).await,
        "parameters.SIZE"
    );
    assert_eq!(
        create(json!({ "SIZE": "s" }), json!({ "SIZE": "l" })).await,
        "env.SIZE"
    );

    for (parameter, key) in [
        (json!({ "name": "PW" }), "name"),
        (json!({ "name": "ssh key" }), "name"),
        (json!({ "name": "PORT" }), "name"),
        (
            json!({ "name": "A", "default": "b", "choices": ["a"] }),
            "default",
        ),
        (json!({ "name": "A", "choice": ["a"] }), "choice"),
    ] {
        let spec = json!({ "command": ["true"], "env": [{ "name": "PW", "value": "a" }], "parameters": [parameter] });
        let refusal = node
            .put(
                "/api/v1/templates/t",
                json!({ "metadata": { "name": "t" }, "spec": spec }),
            )
            .await
            .ok(400);
        assert_eq!(refusal["fields"][0]["field"], format!("spec.parameters[0].{key}"));
    }
}

#[tokio::test]
async fn guest_sees_no_details_of_a_shared_session() {
    let node = Node::start().await;
    let bob = node.user("bob", "user").await;
    let body = json!({
        "name": "web", "template": "sleep", "whenFull": "queue", "tags": ["private"], "env": { "A": "private" },
    });
    node.post("/api/v1/sessions", body).await.is(202);
    let with = json!({ "user": "bob", "group": "private" });
    let shared = node
        .post("/api/v1/sessions/web/share", with.clone())
        .await
        .is(200);
    assert_eq!(
        shared.body["sharedWith"],
        json!({ "users": ["bob"], "groups": ["private"] })
    );
    let get = async || bob.get("/api/v1/sessions/web").await;
    let seen = get().await.ok(200);
    assert!(
        seen["state"] == "pending" && !seen.to_string().contains("private"),
        "{seen}"
    );
    let (list, eve) = ("/api/v1/sessions?shared=true", node.user("eve", "user").await);
    assert_eq!(bob.get(list).await.ok(200)["sessions"], json!([seen]));
    bob.get(&format!("{list}&tag=private")).await.is(400);
    assert_eq!(eve.get(&format!("{list}&user=admin")).await.ok(200)["total"], 0);
    node.post("/api/v1/sessions/web/unshare", with).await.is(200);
    assert_eq!(bob.get(list).await.ok(200)["total"], 0);
    get().await.is(403);
}

/// Regression: an old copy removed the restriction that a colleague had added.
#[tokio::test]
async fn stale_copy_of_a_template_is_a_conflict() {
    const PATH: &str = "/api/v1/templates/t";
    let node = Node::start().await;
    put_template(&node, json!({})).await;
    let stale = node.get(PATH).await.ok(200)["manifest"].take();
    put_template(&node, json!({ "allowExec": false })).await;
    node.put(PATH, stale.clone()).await.problem(412, "changed");

    let current = node.get(PATH).await.ok(200)["manifest"].take();
    assert_eq!(current["spec"]["allowExec"], false);
    node.put(PATH, current).await.is(200);

    node.delete(PATH).await.is(204);
    node.put(PATH, stale.clone())
        .await
        .problem(404, "template_not_found");
    node.post("/api/v1/templates", stale).await.is(201);
}

#[tokio::test]
async fn empty_value_never_opens_a_template() {
    let node = Node::start().await;
    put_template(&node, json!({ "description": null, "allowedGroups": ["staff"] })).await;
    let spec = json!({ "command": ["true"], "allowedGroups": null });
    let manifest = json!({ "metadata": { "name": "t" }, "spec": spec });
    let refused = node.put("/api/v1/templates/t", manifest).await.is(400);
    assert_eq!(refused.fields(), ["spec.allowedGroups"]);
}
