//! Limits of disk space, with real agents. `exclusive::records` has the full disk.

use regent_harness::{Dev, eventually, session_state};
use regent_types::session::SessionState;
use serde_json::{Value, json};

use crate::homes::run;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn disk_limit_halts_a_process() {
    limit_halts_and_keeps_files(&Dev::single(), json!({}), "$HOME/big").await;
}

/// Regression: a program that exited before each measurement grew with each restart.
#[tokio::test(flavor = "multi_thread")]
async fn automatic_restart_is_refused_above_the_limit() {
    let dev = Dev::single();
    let script = "head -c 3000000 /dev/urandom >> $HOME/big; sync $HOME/big; exit 1";
    let spec = json!({ "command": ["sh", "-c", script], "restart": "always", "maxRestarts": 1 });
    let template = json!({ "metadata": { "name": "grows" }, "spec": spec });
    dev.api(0).post("templates", template).await.ok(201);
    run(&dev, "session create grows --name s --disk 1Mi --queue");
    let failed = session_state(&dev.client(), &"s".parse().unwrap(), SessionState::Failed).await;
    assert!(failed.reason.contains("Mi of 1Mi"), "{failed:?}");
}

pub(crate) async fn limit_halts_and_keeps_files(dev: &Dev, mut spec: Value, last_file: &str) {
    let (client, name) = (dev.client(), "s".parse().unwrap());
    spec["command"] = json!(["sh", "-c", "trap exit TERM; sleep 1000 & wait"]);
    spec["defaultResources"] = json!({ "disk": "2Mi" });
    dev.api(0)
        .post(
            "templates",
            json!({ "metadata": { "name": "idle" }, "spec": spec }),
        )
        .await
        .ok(201);
    dev.agent_online(&dev.agent_id()).await;
    // Random bytes, because some file systems compress. The halt may end `exec`.
    let write = |file: &str| {
        let script = format!("head -c 5000000 /dev/urandom > {file}; sync {file}");
        dev.cli(&["session", "exec", "--detach", "s", "--", "sh", "-c", &script]);
    };
    run(
        dev,
        "session create idle --name s --home kept --restart always --wait",
    );
    write("$HOME/big");
    let failed = session_state(&client, &name, SessionState::Failed).await;
    assert!(
        failed.exit.unwrap().out_of_disk && failed.reason.contains("Mi of 2Mi"),
        "{failed:?}"
    );
    let size = eventually("the size of the home", async || {
        client.home(&"kept".parse().unwrap(), None).await.unwrap().bytes
    });
    assert!(size.await > 2 << 20);

    run(dev, "session restart s --wait");
    run(dev, "user quota admin --disk 1Gi");
    assert!(dev.api(0).get("auth/me").await.ok(200)["used"]["disk"].is_string());
    let measured = async || dev.api(0).metric("regent_agent_session_disk_bytes", "").await;
    eventually("the metric", async || (measured().await > 2 << 20).then_some(())).await;
    let description = run(dev, "session describe s");
    assert!(
        description.contains("Mi of 2Mi\n") && description.contains("running"),
        "{description}"
    );
    // A small file stays, because the metric is also zero before the first scan of the new run.
    let shrink = "head -c 100000 /dev/urandom > $HOME/small; sync $HOME/small; rm $HOME/big";
    dev.cli(&["session", "exec", "s", "--", "sh", "-c", shrink]);
    eventually("the agent to notice the deletion", async || {
        (1..1 << 20).contains(&measured().await).then_some(())
    })
    .await;
    write(last_file);
    let failed = session_state(&client, &name, SessionState::Failed).await;
    assert_eq!((failed.generation, failed.exit.unwrap().out_of_disk), (2, true));
}
