//! Shutdowns, drains and moves neither repeat nor lose work.

use regent_harness::{Dev, is_alive, send, until};
use rustix::process::Signal;
use serde_json::json;

use crate::homes::{run, shell};
use crate::saves::{apply, runs_on, start, wait_for};

/// Regression: the job ran again after the boot.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn job_that_finishes_during_a_shutdown_runs_once() {
    job_outlasts_a_shutdown(&mut Dev::single(), json!({})).await;
}

pub(crate) async fn job_outlasts_a_shutdown(dev: &mut Dev, mut spec: serde_json::Value) {
    spec["command"] = json!([
        "sh",
        "-c",
        "cd; trap 'exit 0' TERM; touch ready; sleep 1000 & wait"
    ]);
    apply(dev, spec).await;
    for (name, flags) in [("once", " --restart never"), ("plain", "")] {
        run(
            dev,
            &format!("session create idle --name {name} --queue --wait{flags}"),
        );
        shell(dev, name, "until [ -e ready ]; do sleep 0.1; done");
    }
    let agent = dev.file.agents[0].pid;
    send(agent, Signal::USR1);
    until("the end of the agent", || (!is_alive(agent)).then_some(())).await;
    dev.restart_agent(0);

    let plain = wait_for(dev, "sessions/plain", |session| session["generation"] == 2).await;
    let once = dev.json(&["session", "get", "once"]);
    assert_eq!(
        json!([
            once["state"],
            once["generation"],
            once["exit"]["code"],
            plain["restarts"]
        ]),
        json!(["terminated", 1, 0, 1])
    );
}

/// Regression: the drain killed the paused program at once, and ended the session whose secret was deleted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn drain_leaves_paused_and_unstartable_programs() {
    let dev = start(json!({})).await;
    dev.api(0)
        .put("secrets/key", json!({ "value": "a" }))
        .await
        .is(201);
    run(&dev, "agent cordon dev-2");
    let create = |flags: &str| {
        run(
            &dev,
            &format!("session create idle --queue --wait --name {flags}"),
        )
    };
    create("a-paused");
    create("b-keyed --on-host-lost replace --secret A=key");
    create("c-movable --on-host-lost replace");
    run(&dev, "agent uncordon dev-2");
    run(&dev, "session hibernate a-paused --wait");
    run(&dev, "secret delete key");

    // The drain takes the sessions in the order of their names.
    dev.api(0)
        .post("agents/dev/drain", json!({ "deadline": "1h" }))
        .await
        .is(200);
    runs_on(&dev, "c-movable", "dev-2").await;
    run(&dev, "session wake a-paused --wait");
    let state = |name| {
        let session = dev.json(&["session", "get", name]);
        format!(
            "{} {} {}",
            session["state"], session["agentId"], session["generation"]
        )
    };
    assert_eq!(["a-paused", "b-keyed"].map(state), [r#""running" "dev" 1"#; 2]);
    let drain = dev.json(&["agent", "get", "dev"])["drain"].to_string();
    assert!(
        drain.contains("b-keyed stays") && drain.contains("secret key"),
        "{drain}"
    );
}

/// Regression: the session moved without the file, and the command exited with 0.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "variation"]
async fn larger_session_does_not_move_without_a_sparse_file() {
    let dev = start(json!({})).await;
    run(&dev, "agent cordon dev-2");
    run(&dev, "agent register dev --memory 1Gi");
    run(
        &dev,
        "session create idle --name s --home work --memory 100Mi --queue --wait",
    );
    run(&dev, "agent uncordon dev-2");
    shell(&dev, "s", "truncate -s 1T sparse");
    dev.cli(&["home", "snapshot", "work", "first"]);
    let refusal = dev.cli_error(&["session", "restart", "s", "--memory", "2Gi", "--wait"]);
    assert!(refusal.contains("~/sparse"), "{refusal}");
    shell(&dev, "s", "test -e sparse");
}
