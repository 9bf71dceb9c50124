//! Hibernated sessions give their room back, and wake with their files wherever there is room.

use regent_harness::{Dev, eventually_matches};
use reqwest::Method;
use serde_json::{Value, json};

use crate::homes::{run, shell};
use crate::saves::{apply, runs_on, wait_for};
use crate::session_clients::Browser;

/// Regression: hibernated sessions kept their agent full.
#[tokio::test(flavor = "multi_thread")]
async fn stopped_session_frees_room_and_its_visitor_waits() {
    let dev = Dev::single();
    let node = dev.api(0);
    run(&dev, "agent register dev --memory 1Gi");
    let mut template = node.get("templates/demo").await.ok(200)["manifest"].take();
    template["metadata"]["name"] = json!("page");
    template["spec"]["command"][0] = json!(regent_harness::regent());
    template["spec"]["hibernate"] = json!("restart");
    node.post("templates", template).await.ok(201);
    run(&dev, "session create page --name first --memory 1Gi --wait");
    let browser = Browser::open(&node, &"first".parse().unwrap(), &node).await;
    run(&dev, "session hibernate first --wait");
    run(&dev, "session create page --name second --memory 1Gi --wait");

    let visit = async || {
        let request = browser.request(Method::GET, &node, "/");
        node.send(request.header("accept", "text/html")).await
    };
    let text = async || visit().await.text;
    let page = eventually_matches("the reason", text, |text| text.contains("waiting for capacity")).await;
    for part in ["only 0 of 1Gi are free", "http-equiv=\"refresh\""] {
        assert!(page.contains(part), "no {part}: {page}");
    }

    // Regression: each visit wrote to the log, and a waiting client did so without a pause.
    let revision = async || -> u64 {
        let response = node.get("sessions/first").await;
        response.header("x-regent-index").parse().unwrap()
    };
    let before = revision().await;
    for _ in 0..20 {
        visit().await.is(503);
    }
    assert!(revision().await < before + 20);

    // The wake is queued, and needs no further visit.
    run(&dev, "session hibernate second --wait");
    runs_on(&dev, "first", "dev").await;
    visit().await.is(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_pause_becomes_a_graceful_stop() {
    let dev = Dev::single();
    apply(&dev, json!({ "hibernate": "pause", "stopAfter": "1s" })).await;
    run(&dev, "session create idle --name s --wait");
    shell(&dev, "s", "echo kept > file");
    run(&dev, "session hibernate s");
    wait_for(&dev, "sessions/s", |session| session["sleep"] == "stopped").await;
    assert_eq!(dev.json(&["agent", "get", "dev"])["allocated"]["memory"], "0");

    run(&dev, "session wake s --wait");
    assert_eq!(shell(&dev, "s", "cat file log"), "kept\nstopped\n");
}

/// Regression: the idle timeout froze computations that had no visitor.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "has short timeouts"]
async fn session_that_computes_is_not_idle() {
    let dev = Dev::single();
    for (name, script) in [("busy", "while :; do :; done"), ("idle", "exec sleep 1000")] {
        let session = json!({
            "template": "shell-loop", "name": name, "args": [script], "idleTimeout": "1s",
            "resources": { "cpu": "500m" },
        });
        dev.api(0).post("sessions?wait=1m", session).await.ok(202);
    }
    wait_for(&dev, "sessions/idle", |session| session["state"] == "hibernated").await;

    // Each measurement counts as a use.
    let mut last_use = Value::Null;
    for _ in 0..2 {
        let is_measured = |session: &Value| {
            assert_eq!(session["state"], "running", "{session}");
            session["status"]["lastActivity"] != last_use
        };
        last_use = wait_for(&dev, "sessions/busy", is_measured).await["status"]["lastActivity"].take();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn stopped_process_wakes_on_another_agent() {
    let mut dev = Dev::start_with(&["--nodes", "1", "--agents", "2"]);
    apply(&dev, json!({ "hibernate": "restart" })).await;
    wakes_without_its_agent(&mut dev).await;
}

/// Uses the template `idle` on two agents. Its hibernation must stop the program.
pub(crate) async fn wakes_without_its_agent(dev: &mut Dev) {
    run(dev, "agent cordon dev-2");
    run(
        dev,
        "session create idle --name s --home work --on-host-lost wait --wait",
    );
    run(dev, "agent uncordon dev-2");
    shell(dev, "s", "echo kept > file");
    run(dev, "home snapshot work running");
    let before = dev.api(0).get("homes/work").await.ok(200);
    run(dev, "session hibernate s --wait");
    wait_for(dev, "homes/work", |home| home["savedAt"] != before["savedAt"]).await;

    dev.kill_agent(0);
    wait_for(dev, "agents/dev", |agent| agent["status"] == "offline").await;
    run(dev, "session wake s");
    runs_on(dev, "s", "dev-2").await;
    assert_eq!(shell(dev, "s", "cat file log"), "kept\nstopped\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn drain_stops_a_paused_session_and_moves_its_home() {
    let mut dev = Dev::start_with(&["--nodes", "1", "--agents", "2"]);
    apply(&dev, json!({ "hibernate": "pause" })).await;
    run(&dev, "agent cordon dev-2");
    run(&dev, "session create idle --name s --home work --wait");
    run(&dev, "agent uncordon dev-2");
    shell(&dev, "s", "echo kept > file");
    assert!(run(&dev, "session hibernate s --wait").contains("paused"));

    run(&dev, "agent drain dev --wait");
    dev.assert_table(&["session", "list"], &[], &["hibernated", "stopped"]);
    assert_eq!(dev.json(&["home", "describe", "work"])["agentId"], "dev-2");
    dev.kill_agent(0);
    run(&dev, "session wake s --wait");
    assert_eq!(shell(&dev, "s", "cat file log"), "kept\nstopped\n");
}
