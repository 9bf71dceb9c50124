//! Ways around a locked or reserved template: its other ports, and its image.

use regent_harness::Dev;
use serde_json::{Value, json};

use crate::homes::run;

#[tokio::test(flavor = "multi_thread")]
async fn owner_opens_only_the_listed_ports() {
    let dev = Dev::single();
    let spec = json!({ "command": ["regent", "internal", "demo"], "ports": [{ "containerPort": 8080 }], "allowExec": false });
    apply(&dev, "locked", spec).await;
    dev.api(0).user("mal", "user").await;
    let token = dev.api(0).post("tokens", json!({ "user": "mal" })).await.ok(201);
    run(&dev, "session create locked --name s --user mal --wait");
    let (owner, admin) = (token["token"].as_str().unwrap(), dev.file.admin_token.as_str());
    for (token, port, is_closed) in [
        (owner, "8080", false),
        (owner, "9229", true),
        (admin, "9229", false),
    ] {
        let mut forward = dev.command_at(0, &["session", "port-forward", "--stdio", "s", port]);
        let output = forward.env("REGENT_TOKEN", token).output().unwrap();
        assert_eq!(
            String::from_utf8_lossy(&output.stderr).contains("is closed"),
            is_closed,
            "{output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_cannot_choose_the_image_of_a_restricted_template() {
    let dev = Dev::single();
    let mal = dev.api(0).user("mal", "user").await;
    for (name, spec) in [
        (
            "reserved",
            json!({ "baseImage": "hub.example/team/app:1", "allowedUsers": ["admin"] }),
        ),
        ("locked", json!({ "baseImage": "python:3", "allowExec": false })),
        (
            "any",
            json!({ "baseImage": "hub.example/base:1", "allowImage": true }),
        ),
        (
            "some",
            json!({ "command": ["true"], "allowImage": true, "allowedImages": ["python:*", "node:24"] }),
        ),
    ] {
        apply(&dev, name, spec).await;
    }
    for (template, image, is_allowed) in [
        ("any", "hub.example/team/other:1", true),
        ("any", "hub.example/team/app:1", false),
        ("any", "HUB.example:443/team/app", false),
        ("any", "docker.io/library/python:3", false),
        ("any", "node:24", true),
        ("any", "127.0.0.1:8081/x:1", false),
        ("any", "3f", false),
        ("any", "sha256:3f", false),
        ("any", &format!("other@sha256:{}", "3f".repeat(32)), false),
        ("some", "python:3", true),
        ("some", "python:5000/other", false),
        ("some", &format!("python:3@sha256:{}", "3f".repeat(32)), false),
        ("some", "node:24", true),
        ("some", "node:240", false),
    ] {
        let answer = mal
            .post(
                "sessions",
                json!({ "template": template, "image": image, "whenFull": "queue" }),
            )
            .await;
        let body = answer.ok(if is_allowed { 202 } else { 400 });
        assert_eq!(
            body.to_string().contains("cannot be chosen"),
            !is_allowed,
            "{image}: {body}"
        );
    }
}

async fn apply(dev: &Dev, name: &str, spec: Value) {
    dev.api(0)
        .post("templates", json!({ "metadata": { "name": name }, "spec": spec }))
        .await
        .ok(201);
}

/// Regression: an open template with the name of a deleted one gave a former user her bound home back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn bound_home_stays_closed_under_a_reused_name() {
    let dev = Dev::single();
    let (admin, ada) = (dev.api(0), dev.api(0).user("ada", "user").await);
    let template = |spec| json!({ "metadata": { "name": "lab" }, "spec": spec });
    let reserved = json!({ "command": ["sleep", "1000"], "allowedUsers": ["ada"] });
    admin.post("templates", template(reserved)).await.ok(201);
    crate::homes::run(
        &dev,
        "session create lab --name s --user ada --home work --queue --wait",
    );
    crate::homes::run(&dev, "home snapshot work first --user ada");
    let files = "homes/work/files?snapshot=first";
    ada.get(files).await.is(200);

    admin.delete("templates/lab").await.is(204);
    admin
        .post("templates", template(json!({ "command": ["true"] })))
        .await
        .ok(201);
    ada.get(files).await.is(403);
}
