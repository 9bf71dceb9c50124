//! `--isolation` of the process runtime, through the command line. The rules themselves are tested in `runtime-process`.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, eventually, require_sandbox};
use regent_types::AgentId;
use regent_types::session::SessionState;
use serde_json::json;

use crate::session_programs::create;

/// Regression: an agent whose test of the isolation failed ran all sessions as root.
#[tokio::test]
async fn agent_without_a_working_sandbox_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let start = || {
        let mut agent = Command::new(regent_harness::regent());
        agent.args([
            "agent",
            "run",
            "--agent-id",
            "a",
            "--servers",
            "http://127.0.0.1:1",
            "--token",
            "secret",
            "--data",
        ]);
        let output = agent
            .arg(folder.path().join("data"))
            .env_clear()
            .env("PATH", folder.path())
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            output.status.code() == Some(1) && errors.contains("--isolation none"),
            "{errors}"
        );
        errors
    };
    assert!(start().contains("install the package bubblewrap"));
    for tool in ["bwrap", "slirp4netns"] {
        std::os::unix::fs::symlink("/bin/false", folder.path().join(tool)).unwrap();
    }
    assert!(start().contains("cannot run sessions in a sandbox"));
}

#[tokio::test]
async fn agent_without_isolation_is_shown_and_avoided() {
    let dev = Dev::single();
    dev.assert_table(&["agent", "list"], &["ISOLATION"], &["none"]);
    let api = dev.api(0);
    for network in ["none", "public", "restricted"] {
        let mut template =
            json!({ "metadata": { "name": network }, "spec": { "command": ["true"], "network": network } });
        api.post("templates", template.clone()).await.ok(201);
        let error = dev.cli_error(&["session", "create", network]);
        assert!(
            error.contains(&format!("cannot enforce `network: {network}`")),
            "{error}"
        );
        template["spec"]["allowedNetworks"] = json!([if network == "none" { "10.0.0.0/8" } else { "db" }]);
        assert!(
            api.post("templates", template)
                .await
                .ok(400)
                .to_string()
                .contains("allowedNetworks")
        );
    }

    api.post(
        "users",
        json!({ "username": "bob", "password": "a long password", "role": "user" }),
    )
    .await
    .ok(201);
    for name in ["first", "second"] {
        create(&dev, &["sleep", "--name", name]);
    }
    let cluster = dev.client_of(0).cluster().await.unwrap();
    assert!(
        cluster
            .problems
            .iter()
            .all(|problem| problem.code != "no_isolation"),
        "{:?}",
        cluster.problems
    );
    create(&dev, &["sleep", "--user", "bob"]);
    let is_warned = || {
        dev.cli(&["cluster", "status"])
            .1
            .contains("without isolation on agent dev")
    };
    eventually("a warning", async || is_warned().then_some(())).await;
}

#[tokio::test]
#[ignore = "needs the sandbox, script, BusyBox, find and tar"]
async fn sandboxed_sessions_have_programs_files_and_terminals() {
    require_sandbox_for_regent();
    let mut scenarios = Scenarios::with_processes(Dev::single());
    let dev = &mut scenarios.dev;
    dev.cli_output(&["agent", "cordon", "dev"]);
    scenarios.process = dev.add_agent("sandbox", &["--isolation", "sandbox"]).await;
    scenarios.agent = AgentId::new("sandbox").unwrap();
    dev.agent_online(&scenarios.agent).await;
    assert_eq!(dev.json(&["agent", "get", "sandbox"])["isolation"], "sandbox");
    scenarios.secrets_become_variables().await;
    scenarios
        .start("who", "exec sleep 1000", SessionState::Running)
        .await;
    let script = "echo $(whoami) $(hostname) $HOME";
    let who = scenarios
        .dev
        .cli_output(&["session", "exec", "who", "--", "sh", "-c", script]);
    assert_eq!(who, "admin regent-session /home/admin\n");
    scenarios.odd_inputs_have_the_known_results("who").await;
    scenarios.files_are_copied().await;
    scenarios.shell_works_in_a_terminal().await;
}

/// Panics unless sandboxes work and can run the binary under test.
pub(crate) fn require_sandbox_for_regent() {
    require_sandbox();
    // The sessions of an agent with root run as other users.
    let mode = std::fs::metadata(regent_harness::regent()).unwrap().mode();
    assert_eq!(
        mode & 0o005,
        0o005,
        "this test needs a binary that all users can run; build with umask 022"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the sandbox"]
async fn dev_runs_exclusive_sessions_in_sandboxes() {
    regent_harness::require_sandbox();
    let dev = Dev::start_with(&["--nodes", "1", "--isolation", "sandbox"]);
    crate::homes::run(&dev, "session create demo --name s --exclusive --wait");
    assert_eq!(crate::homes::shell(&dev, "s", "pwd"), "/home/admin\n");
    drop(dev.end(rustix::process::Signal::TERM));
}

#[test]
fn dev_names_the_package_that_a_sandbox_lacks() {
    let folder = tempfile::tempdir().unwrap();
    let mut dev = std::process::Command::new(regent_harness::regent());
    dev.args([
        "dev",
        "--nodes",
        "1",
        "--http-port",
        "0",
        "--isolation",
        "sandbox",
        "--data",
    ]);
    let output = dev
        .arg(folder.path().join("data"))
        .env("PATH", folder.path())
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("install the package bubblewrap"),
        "{output:?}"
    );
}
