//! `regent session restart --update` gives a session its current template or another size, and keeps the rest.

use regent_harness::{Dev, session_state};
use regent_types::session::SessionState;
use serde_json::json;

use crate::homes::{run, shell};
use crate::session_clients::Browser;

/// Appends a line at each start, and then serves a page.
const PROGRAM: &str = r#"cd; echo "$VERSION $OWN" >> starts; echo $$ > pid; exec "$0" internal demo"#;

/// Regression: a restart kept the old template without a notice, and nothing could change the memory.
#[tokio::test(flavor = "multi_thread")]
async fn update_keeps_files_choices_guests_and_links() {
    let dev = Dev::start_with(&["--nodes", "1", "--agents", "2"]);
    let node = dev.api(0);
    run(&dev, "agent register dev --memory 256Mi");
    run(&dev, "agent cordon dev-2");
    apply_version(&dev, "one").await;
    run(
        &dev,
        "session create page --name s --home work --env OWN=mine --wait",
    );
    let guest = node.user("guest", "user").await;
    run(&dev, "session share s --user guest");
    let browser = Browser::open(&guest, &"s".parse().unwrap(), &node).await;

    // The update fits although the session fills its agent.
    apply_version(&dev, "two").await;
    assert!(run(&dev, "session list").contains("outdated"));
    run(&dev, "session restart s --update --wait");
    assert!(!run(&dev, "session list").contains("outdated"));
    assert_eq!(shell(&dev, "s", "cat starts"), "one mine\ntwo mine\n");
    browser.get(&node, "/").await.is(200);

    // A refusal leaves the process running.
    let living_pid = || shell(&dev, "s", "kill -0 $(cat pid) && cat pid");
    let before = living_pid();
    let refusal = dev.cli_error(&["session", "restart", "s", "--size", "large"]);
    assert!(refusal.contains("memory requested"), "{refusal}");
    assert_eq!(node.get("sessions/s").await.ok(200)["size"], "small");
    assert_eq!(living_pid(), before);

    run(&dev, "agent uncordon dev-2");
    run(&dev, "session restart s --size large --wait");
    let moved = node.get("sessions/s").await.ok(200);
    assert_eq!(moved["agentId"], "dev-2");
    assert_eq!(moved["resources"]["memory"], "512Mi");
    assert_eq!(shell(&dev, "s", "cat starts"), "one mine\ntwo mine\ntwo mine\n");
    assert!(!regent_harness::is_alive(before.trim().parse().unwrap()));
    browser.get(&node, "/").await.is(200);
}

async fn apply_version(dev: &Dev, version: &str) {
    let template = json!({ "metadata": { "name": "page" }, "spec": {
        "command": ["sh", "-c", PROGRAM, regent_harness::regent()],
        "env": [{ "name": "VERSION", "value": version }],
        "allowEnv": true,
        "ports": [{ "name": "http", "containerPort": 8080 }],
        "sizes": [
            { "name": "small", "resources": { "memory": "256Mi" } },
            { "name": "large", "resources": { "memory": "512Mi" } },
        ],
    } });
    let manifest = serde_json::from_value(template).unwrap();
    dev.client().apply_template(&manifest).await.unwrap();
}

/// Regression: guests got the reason of a state, which can name the owner's files, on pages and in errors.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn guest_learns_neither_reasons_nor_saves() {
    let dev = Dev::single();
    let owner = dev.api(0);
    apply_version(&dev, "one").await;
    run(&dev, "session create page --name s --home work --wait");
    run(&dev, "home snapshot work first");
    let guest = owner.user("guest", "user").await;
    run(&dev, "session share s --user guest");
    let name = "s".parse().unwrap();
    let owners_tab = Browser::open(&owner, &name, &owner).await;
    let guests_tab = Browser::open(&guest, &name, &owner).await;

    // The end of the program can interrupt this command.
    dev.cli(&[
        "session",
        "exec",
        "s",
        "--",
        "sh",
        "-c",
        "kill -KILL $(cat ~/pid)",
    ]);
    let reason = session_state(&dev.client(), &name, SessionState::Failed)
        .await
        .reason;
    let reason = reason.split(';').next().unwrap();

    for (caller, tab, is_owner) in [(&owner, owners_tab, true), (&guest, guests_tab, false)] {
        let record = caller.get("sessions/s").await;
        assert_eq!(record.body["savedAt"].is_string(), is_owner, "{}", record.text);
        for answer in [
            record,
            caller.post("sessions/s/open", json!({})).await,
            tab.get(&owner, "/").await,
            tab.get(&owner, "/.regent/status").await,
        ] {
            assert!(answer.text.contains("failed"), "{}", answer.text);
            assert_eq!(answer.text.contains(reason), is_owner, "{}", answer.text);
        }
    }
}
