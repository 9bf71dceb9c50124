//! Requests that happen whole, and only to what their caller has read.

use serde_json::json;

use crate::harness::Node;

/// Returns the query that names the current state.
async fn as_it_is(node: &Node) -> String {
    format!(
        "unchangedSince={}",
        node.get("users").await.header("x-regent-index")
    )
}

#[tokio::test]
async fn lease_is_taken_only_from_the_holder_that_was_read() {
    let node = Node::start().await;
    let acquire = async |holder: &str| {
        let body = json!({ "holder": holder, "ttlMs": 600_000 });
        node.post("leases/job/acquire", body).await.is(200);
    };
    acquire("first").await;
    let with_first = as_it_is(&node).await;
    node.delete(&format!("leases/job?now=true&{with_first}"))
        .await
        .is(200);
    acquire("second").await;
    for now in [false, true] {
        let refused = node.delete(&format!("leases/job?now={now}&{with_first}")).await;
        refused.problem(412, "changed");
    }
    assert_eq!(node.get("leases/job").await.ok(200)["revoked"], false);
    let taken = node
        .delete(&format!("leases/job?{}", as_it_is(&node).await))
        .await;
    assert_eq!(taken.ok(200)["holder"], "second");
}

#[tokio::test]
async fn removal_ends_no_session_that_was_not_read() {
    let node = Node::start().await;
    let ada = node.user("ada", "user").await;
    node.register("a").await;
    let _agent = node.agent("a").await;
    let without_session = as_it_is(&node).await;
    ada.post("sessions", json!({ "template": "sleep" })).await.is(202);
    for path in ["users/ada?", "agents/a?force=true&"] {
        let path = format!("{path}{without_session}");
        ada.delete(&path).await.is(403);
        node.delete(&path).await.problem(412, "changed");
    }
    node.delete(&format!("users/ada?{}", as_it_is(&node).await))
        .await
        .is(204);
    node.delete("templates/sleep?unchangedSince=0")
        .await
        .problem(412, "changed");
    node.delete(&format!("templates/sleep?{without_session}"))
        .await
        .is(204);
}

#[tokio::test]
async fn name_that_came_back_is_not_the_record_that_was_read() {
    let node = Node::start().await;
    let ada = node.user("ada", "user").await;
    let bob = node.user("bob", "user").await;
    node.register("a").await;
    let _agent = node.agent("a").await;
    let before = as_it_is(&node).await;
    let session = json!({ "template": "sleep", "name": "s", "home": "work" });
    ada.post("sessions", session).await.is(202);
    ada.put(&format!("secrets/key?{before}"), json!({ "value": "first" }))
        .await
        .is(201);

    for (path, body) in [
        ("homes/work/save", json!({})),
        ("homes/work/revert", json!({ "snapshot": "a" })),
        ("homes/work/clone", json!({ "name": "copy" })),
        ("homes/work/assign", json!({ "user": "bob" })),
    ] {
        let path = format!("{path}?user=ada&{before}");
        bob.post(&path, body.clone()).await.is(403);
        node.post(&path, body).await.problem(412, "changed");
    }
    for path in [
        "homes/work?",
        "homes/work?now=true&",
        "homes/work/snapshots?snapshot=a&",
        "secrets/key?",
    ] {
        ada.delete(&format!("{path}{before}"))
            .await
            .problem(412, "changed");
    }
    let (value, guest) = (json!({ "value": "second" }), json!({ "user": "bob" }));
    ada.put(&format!("secrets/key?{before}"), value.clone())
        .await
        .problem(412, "changed");
    ada.post(&format!("sessions/s/share?{before}"), guest.clone())
        .await
        .problem(412, "changed");

    let now = as_it_is(&node).await;
    ada.put(&format!("secrets/key?{now}"), value).await.is(200);
    ada.delete(&format!("secrets/key?{}", as_it_is(&node).await))
        .await
        .is(204);
    // The agent's connection changes the session on its own.
    let always = format!("unchangedSince={}", u64::MAX);
    ada.post(&format!("sessions/s/share?{always}"), guest)
        .await
        .is(200);
    ada.delete(&format!("homes/work?{always}"))
        .await
        .problem(409, "home_in_use");
}

#[tokio::test]
async fn user_changes_whole_or_not_at_all() {
    let node = Node::start().await;
    node.user("ada", "user").await;
    node.put("cluster/default-quota", json!({ "sessions": 3 }))
        .await
        .is(204);
    let users = async || node.get("users").await.ok(200)["users"].take();
    let before = users().await;
    let quota = json!({ "cpu": "2" });
    for (path, body, status) in [
        ("users/ada", json!({ "quota": quota, "password": "short" }), 400),
        ("users/ada", json!({ "quota": quota, "role": "agent" }), 400),
        ("users/ada?unchangedSince=1", json!({ "quota": quota }), 412),
        ("users/admin", json!({ "quota": quota, "role": "user" }), 409),
        (
            "users/admin",
            json!({ "password": "without the current one" }),
            400,
        ),
    ] {
        node.patch(path, body).await.is(status);
        assert_eq!(users().await, before, "{path}");
    }

    node.patch(
        "users/ada",
        json!({ "quota": quota, "password": "a new password" }),
    )
    .await
    .is(200);
    let ada = &users().await[0];
    assert_eq!(
        json!([ada["quota"]["sessions"], ada["ownQuota"]]),
        json!([3, quota])
    );
    let login = json!({ "username": "ada", "password": "a new password" });
    node.post("auth/login", login).await.is(200);

    // An admin who gives up her role keeps its rights until the end of that step.
    node.patch("users/ada", json!({ "role": "admin" })).await.is(200);
    let own = node
        .patch("users/admin", json!({ "role": "user", "quota": quota }))
        .await
        .ok(200);
    assert_eq!(json!([own["role"], own["ownQuota"]]), json!(["user", quota]));
}
