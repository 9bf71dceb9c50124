//! The scenarios on a Docker engine, and tests that apply to Docker only.

use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, Stdio};

use regent_harness::docker::{Engine, OUT_OF_MEMORY_ATTEMPTS};
use regent_harness::{eventually, regent, require_programs, restrict, session_state};
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;
use serde_json::json;

use crate::engines::cluster::{Runtime as _, TestCluster, session_request};
use crate::engines::scenarios;

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn session_opens_through_every_node() {
    let engine = Engine::start();
    scenarios::session_opens_through_every_node(&engine).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn programs_run_in_sessions() {
    let engine = Engine::start();
    scenarios::programs_run_in_sessions(&engine).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn image_that_changes_its_user_serves_https() {
    let engine = Engine::start();
    let build = r#"docker export "$(docker create regent-test:1 true)" | tar -x -C "$1"
        tests/support/docker/add-root-init.sh "$1"
        tar -c -C "$1" . | docker import --change 'ENTRYPOINT ["/start"]' - regent-test-root:1"#;
    let root = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", build, "sh"])
        .arg(root.path())
        .env("DOCKER_HOST", &engine.host);
    assert!(
        shell
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .status()
            .unwrap()
            .success()
    );
    let flags = ["--docker-allow-capability", "start-as-root"];
    scenarios::image_that_changes_its_user_serves_https(&engine, &flags).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn copies_work_as_with_cp_and_need_no_shell() {
    let engine = Engine::start();
    let scenarios = scenarios::session_scenarios(&engine).await;
    let docker_cp = |session: &str| {
        let container = engine.running(&session.parse().unwrap()).remove(0).0;
        let command = ["docker", "--host", &engine.host, "cp", "--"].map(str::to_owned);
        Some((command.to_vec(), format!("{container}:")))
    };
    scenarios.paths_work_as_with_cp(docker_cp).await;

    // The image of the demo contains only Regent.
    let dev = &scenarios.dev;
    let (code, _, errors) = dev.cli(&["session", "create", "demo", "--name", "bare", "--wait"]);
    assert_eq!(code, 0, "{errors}");
    let (from, to) = (dev.path().join("from"), dev.path().join("to"));
    std::fs::write(&from, "text").unwrap();
    dev.cli_output(&["session", "cp", from.to_str().unwrap(), "bare:/tmp"]);
    dev.cli_output(&["session", "cp", "bare:/tmp/from", to.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(to).unwrap(), "text");
    let denied = dev.cli_error(&["session", "cp", from.to_str().unwrap(), "bare:/usr"]);
    assert!(denied.contains("/usr/from: Permission denied"), "{denied}");
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn slow_readers_and_children_are_handled() {
    let engine = Engine::start();
    let scenarios = scenarios::session_scenarios(&engine).await;
    scenarios.children_do_not_keep_exec_open().await;
    scenarios.slow_reader_is_told_of_lost_lines().await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn logs_survive_failures() {
    let engine = Engine::start();
    scenarios::logs_survive_failures(&engine).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn killed_leader_does_not_cause_duplicate_starts() {
    let engine = Engine::start();
    scenarios::killed_leader_does_not_cause_duplicate_starts(&engine).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn slow_start_does_not_delay_others() {
    let engine = Engine::start();
    scenarios::slow_start_does_not_delay_others(&engine).await;
}

/// Containers end when their engine stops. The control plane starts the sessions again, and the agent keeps running.
#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn sessions_restart_after_an_engine_restart() {
    let engine = Engine::start();
    let cluster = TestCluster::with_single_agent(&engine, &[]).await;
    let sessions = cluster.run_sessions(2).await;
    for (round, signal) in ["TERM", "KILL"].into_iter().enumerate() {
        engine.control(&format!("restart {signal}"));
        for session in &sessions {
            eventually("the next generation", || async {
                let now = cluster.client.session(&session.name).await.ok()?;
                assert!(!now.state.is_final(), "{}: {}", now.name, now.reason);
                let next = now.generation == u64::try_from(round).unwrap() + 2;
                (next && now.state == SessionState::Running).then_some(())
            })
            .await;
            assert_eq!(engine.running(&session.name).len(), 1);
        }
    }
    let agent = cluster.client.agent(&cluster.agent).await.unwrap();
    assert_eq!(agent.status, AgentStatus::Online);
    scenarios::stop_sessions(&cluster, &engine, &sessions).await;
}

/// Covers an exceeded memory limit, an exit code, a kill and a removal by another client.
#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn user_sees_why_a_container_ended() {
    let engine = Engine::start();
    let cluster = TestCluster::with_single_agent(&engine, &[]).await;
    let resources = json!({ "cpu": "10m", "memory": "16Mi" });
    let script = |script: &str| {
        json!({
            "baseImage": "regent-test:1", "command": ["sh", "-c"], "args": [script], "defaultResources": resources
        })
    };
    cluster
        .create_template("greedy", script("sleep 1; exec tail /dev/zero"))
        .await;
    cluster.create_template("fails", script("exit 3")).await;
    cluster
        .create_template(
            "missing",
            json!({ "baseImage": "127.0.0.1:1/none:1", "defaultResources": resources }),
        )
        .await;
    let failure_of = async |template: &str, docker_command: Option<&[&str]>| {
        let session = cluster
            .client
            .create_session(&session_request(template))
            .await
            .unwrap();
        if let Some(docker_command) = docker_command {
            session_state(&cluster.client, &session.name, SessionState::Running).await;
            let id = &engine.running(&session.name)[0].0;
            engine.docker(&[docker_command, &[id.as_str()]].concat());
        }
        let ended = eventually(&format!("the failure of the session of {template}"), || async {
            let session = cluster.client.session(&session.name).await.ok()?;
            (session.state == SessionState::Failed).then_some(session)
        })
        .await;
        ended.reason
    };
    for attempt in 1..=OUT_OF_MEMORY_ATTEMPTS {
        let reason = failure_of("greedy", None).await;
        if !reason.contains("ended by signal 9") || attempt == OUT_OF_MEMORY_ATTEMPTS {
            assert!(reason.contains("ran out of memory"), "{reason}");
            break;
        }
    }
    let fails_with = async |template: &str, docker_command: Option<&[&str]>, expected: &str| {
        let reason = failure_of(template, docker_command).await;
        assert!(reason.contains(expected), "{template}: {reason}");
    };
    fails_with("fails", None, "exited with code 3").await;
    fails_with("sleeper", Some(&["kill"]), "ended by signal 9").await;
    fails_with("sleeper", Some(&["rm", "-f"]), "removed outside of Regent").await;
}

/// The agent needs no privileges except membership in the group of the engine's socket. StreamSpace's agent ran as
/// root.
#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn agent_runs_unprivileged_in_the_sockets_group() {
    let engine = Engine::start();
    require_programs(&["setpriv"]);
    let mut cluster = TestCluster::with_single_agent(&engine, &[]).await;
    // Stop the agent and run the same command as the user `nobody`, which becomes the owner of the agent's files.
    let index = cluster.processes[0];
    cluster.dev.stop_agent(index);
    let command = cluster.dev.file.agents[index].command.clone();
    let value = |flag: &str| command[command.iter().position(|word| word == flag).unwrap() + 1].clone();
    let socket = engine.host.trim_start_matches("unix://").to_owned();
    for path in [value("--data"), value("--token-file")] {
        let changed = Command::new("chown")
            .args(["-R", "65534:65534", &path])
            .status()
            .unwrap();
        assert!(changed.success());
    }
    restrict(std::path::Path::new(&value("--token-file")));
    for folder in [
        cluster.dev.path(),
        std::path::Path::new(&socket).parent().unwrap(),
    ] {
        let changed = Command::new("chmod").arg("o+x").arg(folder).status().unwrap();
        assert!(changed.success());
    }
    let group = std::fs::metadata(&socket).unwrap().gid();
    let as_nobody = |groups: &str| {
        let mut all: Vec<String> = [
            "setpriv",
            "--reuid",
            "65534",
            "--regid",
            "65534",
            "--groups",
            groups,
            "--no-new-privs",
            "--inh-caps=-all",
            "--bounding-set=-all",
        ]
        .map(str::to_owned)
        .to_vec();
        all.push(regent().to_owned());
        all.extend(command[1..].iter().cloned());
        all
    };
    // Without the group, the agent's error says what to do.
    let wrong_group = as_nobody("65534");
    let output = Command::new(&wrong_group[0])
        .args(&wrong_group[1..])
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("socket's group"),
        "{error}"
    );
    cluster.dev.file.agents[index].command = as_nobody(&group.to_string());
    cluster.dev.restart_agent(index);
    cluster.dev.agent_online(&cluster.agent).await;
    let pid = cluster.dev.file.agents[index].pid;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(
        status.contains("Uid:\t65534\t65534") && status.contains("CapEff:\t0000000000000000"),
        "{status}"
    );
    let sessions = cluster.run_sessions(1).await;
    scenarios::stop_sessions(&cluster, &engine, &sessions).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn commands_of_ports_start_on_demand() {
    let engine = Engine::start();
    let cluster = scenarios::commands_of_ports_start_on_demand(&engine).await;
    crate::port_commands::memory_limit_is_explained(&cluster.dev).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn readiness_and_disk_limit_apply() {
    scenarios::readiness_and_disk_limit_apply(&Engine::start()).await;
}

#[tokio::test]
#[ignore = "minutes: tests/suites/run.sh engines"]
async fn agent_is_unhealthy_while_its_engine_is_down() {
    let engine = Engine::start();
    let cluster = TestCluster::with_single_agent(&engine, &[]).await;
    for (command, is_unhealthy) in [("stop TERM", true), ("start", false)] {
        engine.control(command);
        eventually("the health of the agent to change", async || {
            let agent = cluster.client.agent(&cluster.agent).await.ok()?;
            (agent.problem.is_some() == is_unhealthy).then_some(())
        })
        .await;
    }
}
