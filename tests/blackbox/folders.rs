//! Shared folders, from the agent's flag to the files. The tests of each runtime cover the mounts.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use regent_harness::{Dev, eventually};
use serde_json::json;

use crate::homes::{run, shell};
use crate::isolation::require_sandbox_for_regent;
use crate::saves::{runs_on, wait_for};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and the sandbox"]
async fn agent_opens_files_regularly_and_before_a_stop() {
    require_sandbox_for_regent();
    let top = tempfile::tempdir().unwrap();
    let team = top.path().join("team");
    fs::create_dir(&team).unwrap();
    fs::set_permissions(&top, Permissions::from_mode(0o700)).unwrap();
    fs::set_permissions(&team, Permissions::from_mode(0o777)).unwrap();
    let is_open = |name: &str| fs::metadata(team.join(name)).unwrap().permissions().mode() & 0o777 == 0o666;

    let mut dev = Dev::single();
    let folder = format!("team={}", team.display());
    dev.add_agent("box", &["--isolation", "sandbox", "--folder", &folder])
        .await;
    dev.agent_online(&"box".parse().unwrap()).await;
    let template = json!({ "metadata": { "name": "team" }, "spec": {
        "command": ["sleep", "1000"],
        "folders": [{ "name": "team", "mountPath": "/team", "writers": ["*"] }],
    } });
    dev.api(0).post("templates", template).await.ok(201);
    run(&dev, "session create team --name s --wait");

    shell(&dev, "s", "umask 077; touch /team/first");
    eventually("an open file", async || is_open("first").then_some(())).await;
    for action in ["restart", "hibernate", "delete"] {
        shell(&dev, "s", &format!("umask 077; touch /team/{action}"));
        run(&dev, &format!("session {action} s --wait"));
        assert!(is_open(action), "{action}");
        if action == "hibernate" {
            run(&dev, "session wake s --wait");
        }
    }
}

/// Regression: the folder was empty after a drain, and the status found no problem.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and the sandbox"]
async fn folders_on_two_local_disks_are_told_apart() {
    require_sandbox_for_regent();
    let top = tempfile::tempdir().unwrap();
    let mut dev = Dev::single();
    let template = json!({ "metadata": { "name": "team" }, "spec": {
        "command": ["sleep", "1000"],
        "folders": [{ "name": "team", "mountPath": "/team" }],
    } });
    dev.api(0).post("templates", template).await.ok(201);
    for (agent, disk) in [("first", "one"), ("other", "two"), ("same", "one")] {
        let path = top.path().join(disk);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("disk"), disk).unwrap();
        let folder = format!("team={}", path.display());
        dev.add_agent(agent, &["--isolation", "sandbox", "--folder", &folder])
            .await;
        dev.agent_online(&agent.parse().unwrap()).await;
        if agent == "first" {
            run(&dev, "session create team --name s --on-host-lost replace --wait");
        }
    }
    wait_for(&dev, "cluster", |status| {
        status["problems"]
            .to_string()
            .contains("agents first and other have different folders named team")
    })
    .await;
    run(&dev, "agent drain first");
    runs_on(&dev, "s", "same").await;
    assert_eq!(shell(&dev, "s", "cat /team/disk"), "one");
}
