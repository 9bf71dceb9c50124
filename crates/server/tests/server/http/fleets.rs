//! Rollouts over REST, agents that describe themselves, and the rights of senders and readers.

use serde_json::{Value, json};

use crate::harness::{Agent, Node};

async fn web_agent(node: &Node, id: &str) -> Agent {
    let body = json!({ "agentId": id, "labels": { "role": "web" }, "senders": { "users": ["ci"] } });
    node.post("agents/register", body).await.is(201);
    node.agent(id).await
}

fn deploy() -> Value {
    json!({ "name": "v1", "labels": { "role": "web" }, "action": "deploy", "payload": { "version": 1 }, "maxParallel": 1 })
}

#[tokio::test]
async fn rollout_is_awaited_and_lists_each_result() {
    let node = Node::start().await;
    let ci = node.user("ci", "user").await;
    let mut agents = [web_agent(&node, "a").await, web_agent(&node, "b").await];
    let work = async {
        for (n, agent) in agents.iter_mut().enumerate() {
            assert_eq!(agent.work(json!(n)).await["payload"], json!({ "version": 1 }));
        }
    };
    let (rollout, ()) = tokio::join!(ci.post("rollouts?wait=1m", deploy()), work);
    let rollout = rollout.ok(201);
    assert_eq!(
        json!([rollout["status"], rollout["maxFailures"]]),
        json!(["completed", 0])
    );
    assert_eq!(ci.post("rollouts", deploy()).await.ok(200), rollout);

    let first = ci.get("rollouts/v1/agents?limit=1").await.ok(200);
    let cursor = first["nextCursor"].as_str().unwrap();
    let second = ci
        .get(&format!("rollouts/v1/agents?cursor={cursor}"))
        .await
        .ok(200);
    assert_eq!(
        json!([first["agents"][0]["result"], second["agents"][0]["result"]]),
        json!([0, 1])
    );
    let commands = ci.get("commands?rollout=v1").await.ok(200);
    assert_eq!(commands["commands"][1]["payload"], json!({ "version": 1 }));
    assert_eq!(
        ci.get("rollouts").await.ok(200)["rollouts"][0]["payload"],
        Value::Null
    );

    ci.delete("rollouts/v1").await.is(204);
    ci.get("rollouts/v1").await.problem(404, "rollout_not_found");
    assert_eq!(ci.get("commands").await.ok(200)["total"], 0);
}

#[tokio::test]
async fn invalid_rollout_names_its_field() {
    let node = Node::start().await;
    let _agent = web_agent(&node, "a").await;
    for (field, value) in [
        ("labels", json!({})),
        ("region", json!("")),
        ("labels", json!({ "role": "db" })),
        ("action", json!("../x")),
        ("action", json!("wake_session")),
        ("maxParallel", json!(0)),
        ("maxAttempts", json!(101)),
        ("name", json!("a/b")),
    ] {
        let mut body = deploy();
        body[field] = value;
        let refused = node.post("rollouts", body).await;
        assert!(
            refused.status == 400 && refused.text.contains(field),
            "{field}: {}",
            refused.text
        );
    }
}

#[tokio::test]
async fn agent_changes_its_own_labels_while_it_runs() {
    let node = Node::start().await;
    let mut agent = web_agent(&node, "a").await;
    let _other = web_agent(&node, "b").await;
    // The last one follows after a pause, and is not lost.
    for version in ["1", "2", "3"] {
        let labels = json!({ "role": "db", "version": version });
        agent.send("describe", json!({ "labels": labels })).await;
    }
    agent
        .send("describe", json!({ "metadata": { "up": true } }))
        .await;
    let shown = node
        .until("agents/a", "the metadata", |agent| {
            agent["metadata"]["up"] == true
        })
        .await;
    assert_eq!(shown["labels"], json!({ "role": "web", "version": "3" }));
    assert_eq!(shown["ownLabels"], json!({ "version": "3" }));
    for (query, total) in [
        ("label=role=web", 2),
        ("label=role%3Dweb&label=version=3", 1),
        ("region=eu", 0),
    ] {
        assert_eq!(
            node.get(&format!("agents?{query}")).await.ok(200)["total"],
            total,
            "{query}"
        );
    }
    node.get("agents?label=role").await.is(400);

    agent.send("describe", json!({ "labels": { "": "a" } })).await;
    assert!(
        agent.expect("error").await["detail"]
            .as_str()
            .unwrap()
            .contains("labels")
    );
}

#[tokio::test]
async fn service_user_has_no_password_and_sees_no_details_of_her_agents() {
    let node = Node::start().await;
    node.post("users", json!({ "username": "ci" })).await.is(201);
    node.post("auth/login", json!({ "username": "ci", "password": "" }))
        .await
        .is(401);
    let token = node.post("tokens", json!({ "user": "ci" })).await.ok(201);
    let ci = node.with_token(token["token"].as_str().unwrap());

    let _agent = web_agent(&node, "a").await;
    node.register("private").await;
    let list = ci.get("agents").await.ok(200);
    let agent = &list["agents"][0];
    assert_eq!(json!([list["total"], agent["status"]]), json!([1, "online"]));
    assert_eq!(
        json!([agent["senders"]["users"], agent["replicas"][0]["address"]]),
        json!([[], ""])
    );
}

#[tokio::test]
async fn reader_finds_the_holder_and_cannot_take_its_lease() {
    let node = Node::start().await;
    let owner = node.user("owner", "user").await;
    let reader = node.user("reader", "user").await;
    node.put(
        "lease-prefixes/u",
        json!({ "users": ["owner"], "readers": ["reader"] }),
    )
    .await
    .is(200);
    let request = json!({ "holder": "10.0.0.1", "ttlMs": 600_000 });
    reader.post("leases/up/acquire", request.clone()).await.is(403);
    let grant = owner.post("leases/up/acquire", request.clone()).await.ok(200);
    assert_eq!(reader.get("leases/up").await.ok(200)["holder"], "10.0.0.1");
    reader
        .post("leases/up/release", json!({ "token": grant["token"] }))
        .await
        .is(403);

    // The prefix also matches the private names of the owner.
    owner
        .post("leases/user%2Fowner%2Fa/acquire", request)
        .await
        .is(200);
    assert_eq!(reader.get("leases").await.ok(200)["total"], 1);

    node.delete("users/reader").await.is(204);
    node.user("reader", "user").await.get("leases/up").await.is(403);
}

#[tokio::test]
async fn lists_are_filtered_and_paged_newest_first() {
    let node = Node::start().await;
    let _agent = web_agent(&node, "a").await;
    node.post("agents/register", json!({ "agentId": "b" }))
        .await
        .is(201);
    node.post("agents/b/cordon", json!({})).await.is(200);
    for (name, action) in [("v1", "deploy_app"), ("v2", "check"), ("v3", "deploy_db")] {
        let body = json!({ "action": action, "payload": name });
        node.post("agents/b/commands", body).await.is(202);
        let body = json!({ "name": name, "labels": { "role": "web" }, "action": "other" });
        node.post("rollouts", body).await.is(201);
    }
    node.post(
        "leases/job/acquire",
        json!({ "holder": "Worker_7", "ttlMs": 600_000 }),
    )
    .await
    .is(200);

    for (list, query, field, expected) in [
        ("agents", "status=offline", "agentId", json!(["b"])),
        ("agents", "scheduling=eligible", "agentId", json!(["a"])),
        ("agents", "ids=b,c", "agentId", json!(["b"])),
        ("agents", "search=WEB", "agentId", json!(["a"])),
        (
            "commands",
            "agent=b&newest=true",
            "payload",
            json!(["v3", "v2", "v1"]),
        ),
        (
            "commands",
            "search=deploy+app&open=true&retryable=false",
            "payload",
            json!(["v1"]),
        ),
        ("commands", "search=check&brief=true", "payload", json!([null])),
        ("commands", "open=false", "payload", json!([])),
        ("rollouts", "newest=true", "name", json!(["v3", "v2", "v1"])),
        ("rollouts", "search=v2", "name", json!(["v2"])),
        ("leases", "search=worker+7", "name", json!(["job"])),
        ("users", "search=nobody", "username", json!([])),
    ] {
        let mut found = Vec::new();
        let mut cursor = String::new();
        for _ in 0..4 {
            let page = node.get(&format!("{list}?{query}&limit=1{cursor}")).await.ok(200);
            found.extend(
                page[list]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|record| record[field].clone()),
            );
            let Some(next) = page["nextCursor"].as_str() else {
                break;
            };
            cursor = format!("&cursor={next}");
        }
        assert_eq!(json!(found), expected, "{list}?{query}");
    }
}
