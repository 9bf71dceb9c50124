//! A session is `running` only when its program is ready.

use regent_harness::{Dev, eventually, session_state};
use regent_types::session::SessionState;
use serde_json::json;

use crate::homes::run;

/// Regression: a session was `running` before its program listened, and before its health check had passed.
#[tokio::test(flavor = "multi_thread")]
async fn session_is_starting_until_it_is_ready() {
    let mut dev = Dev::single();
    let (client, name) = (dev.client(), "s".parse().unwrap());
    let spec = json!({
        "command": ["sh", "-c", "echo loading; until [ -e listen ]; do sleep 0.1; done; exec \"$0\" internal demo", "{regent}"],
        "ports": [{ "containerPort": 8080 }],
        "healthCheck": { "command": ["test", "-e", "healthy"], "startPeriod": "1h" },
    });
    dev.api(0)
        .post(
            "templates",
            json!({ "metadata": { "name": "slow" }, "spec": spec }),
        )
        .await
        .ok(201);
    dev.agent_online(&dev.agent_id()).await;
    let waits_for = async |condition: &str| {
        eventually(condition, async || {
            let session = client.session(&name).await.unwrap();
            assert_ne!(session.state, SessionState::Running);
            (session.state == SessionState::Starting && session.reason.contains(condition)).then_some(())
        })
        .await;
    };

    run(&dev, "session create slow --name s");
    waits_for("to listen").await;
    assert_eq!(run(&dev, "session logs s").trim(), "loading");
    run(&dev, "session restart s");
    waits_for("to listen").await;
    run(&dev, "session exec s -- touch listen");
    waits_for("its health check (the command exited with code 1)").await;
    assert!(run(&dev, "session describe s").contains("test -e healthy"));

    dev.kill_agent(0);
    dev.restart_agent(0);
    run(&dev, "session exec s -- touch healthy");
    let ready = session_state(&client, &name, SessionState::Running).await;
    assert_eq!((ready.generation, &*ready.reason), (2, ""));

    run(&dev, "session create slow --name never");
    run(&dev, "session exec never -- true");
    run(&dev, "session delete never --wait");
}
