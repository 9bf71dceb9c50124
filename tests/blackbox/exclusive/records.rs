//! The agent of an exclusive session loses its records, or its disk is full. "Not found" never starts a second copy.

use std::fs;
use std::time::Duration;

use regent_harness::copies::uptime;
use regent_harness::disk::FreezableDisk;
use regent_harness::{eventually, send, session_state};
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;
use rustix::process::Signal;
use serde_json::json;

use super::fleet::{Fleet, Nodes, Pair, SHORT};

/// M1.
#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn lost_folder_causes_no_second_copy() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let pair = fleet.pair("folder", SHORT).await;
    let before = pair.create_exclusive().await;
    send(pair.first.agent(), Signal::KILL);
    pair.first.becomes(AgentStatus::Offline).await;
    for folder in ["sessions", "journal", "deadlines", "permits", "temporary"] {
        let path = pair.first.data.join(folder);
        fs::rename(&path, path.with_extension("lost")).unwrap_or_default();
    }
    pair.first.start_agent();
    let after = pair.runs(|session| session.generation > before.generation).await;
    assert!(after.reason.contains("with an empty home"), "{after:?}");
}

#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn stop_that_finds_nothing_is_no_proof() {
    let fleet = Fleet::start(4, Nodes::One).await;
    tokio::join!(record_is_lost(&fleet), folder_is_replaced(&fleet));
}

/// An older copy of the data folder takes its place while the agent runs.
async fn folder_is_replaced(fleet: &Fleet) {
    let pair = fleet.pair("replaced", SHORT).await;
    let (data, older) = (&pair.first.data, pair.first.data.with_file_name("older"));
    // `cp` fails if the agent renames a file meanwhile.
    send(pair.first.agent(), Signal::STOP);
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([data, &older])
        .status();
    send(pair.first.agent(), Signal::CONT);
    assert!(copied.unwrap().success());
    pair.create_exclusive().await;
    fs::rename(data, data.with_file_name("newer")).unwrap();
    fs::rename(older, data).unwrap();
    pair.allow_move().await;
    fleet.dev.cli_output(&["agent", "drain", pair.first.id.as_str()]);
    pair.moves().await;
}

/// The runtime finds nothing to stop, while the agent stays connected.
async fn record_is_lost(fleet: &Fleet) {
    let pair = fleet.pair("record", &["--host-timeout", "15s"]).await;
    pair.create_exclusive().await;
    let data = &pair.first.data;
    fs::rename(data.join("sessions/record"), data.join("lost")).unwrap();
    pair.allow_move().await;
    fleet.dev.cli_output(&["agent", "drain", pair.first.id.as_str()]);
    pair.moves().await;
}

/// M5.
#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn full_disk_ends_no_exclusive_session() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let disk = FreezableDisk::mount(&fleet.folder_of("full-first"));
    let pair = fleet
        .pair_with_prefix("full", &["--host-timeout", "10s"], disk.prefix())
        .await;
    let before = pair.create_exclusive().await;
    fill(&disk, &fleet.folder_of("full-first").join("big"));
    fleet
        .copies
        .runs_at("full", uptime() + Duration::from_secs(11))
        .await;
    assert_eq!(pair.runs(|_| true).await.generation, before.generation);

    has_problem(&pair, "its disk has room for less").await;
    pair.allow_move().await;
    let next = pair.create("next", json!({})).await;
    assert_eq!(next.agent_id.as_ref(), Some(&pair.spare.id));
}

/// M5, with a session that fills the disk.
#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn session_that_fills_the_disk_is_halted() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let disk = FreezableDisk::mount(&fleet.folder_of("filled-first"));
    let pair = fleet.pair_with_prefix("filled", &[], disk.prefix()).await;
    let before = pair.create_exclusive().await;
    let name = pair.create("mal", json!({ "restart": "always" })).await.name;
    let bytes = "cd; mkdir hidden; exec > hidden/big; chmod 0 hidden; cat /dev/zero";
    fleet
        .dev
        .cli(&["session", "exec", "--detach", "mal", "--", "sh", "-c", bytes]);
    let failed = session_state(&fleet.client, &name, SessionState::Failed).await;
    assert!(
        failed.reason.contains("its agent's disk is almost full"),
        "{failed:?}"
    );
    has_problem(&pair, "its disk has room for less").await;
    let status = crate::homes::run(&fleet.dev, "cluster status");
    assert!(status.contains("too much disk space: mal of admin"), "{status}");

    // Regression: the agent did not start on a full disk.
    send(pair.first.agent(), Signal::KILL);
    pair.first.becomes(AgentStatus::Offline).await;
    fill(&disk, &fleet.folder_of("filled-first").join("rest"));
    pair.first.start_agent();
    pair.first.becomes(AgentStatus::Online).await;
    crate::homes::run(&fleet.dev, "session restart mal --wait");
    let clean_up = "cd; chmod 700 hidden; rm -r hidden";
    fleet
        .dev
        .cli_output(&["session", "exec", "mal", "--", "sh", "-c", clean_up]);
    eventually("the agent to recover", async || {
        fleet
            .client
            .agent(&pair.first.id)
            .await
            .ok()
            .filter(|agent| agent.problem.is_none())
    })
    .await;
    assert_eq!(pair.runs(|_| true).await.generation, before.generation);
}

/// Regression: a program that failed before it was halted restarted for ever, and the status did not name it.
#[tokio::test]
#[ignore = "needs root and the sandbox"]
async fn program_that_fails_on_the_disk_it_filled_is_named() {
    let fleet = Fleet::start(2, Nodes::One).await;
    let disk = FreezableDisk::mount(&fleet.folder_of("crash-first"));
    let pair = fleet.pair_with_prefix("crash", &[], disk.prefix()).await;
    let script = "cd; until [ -e go ]; do sleep 0.1; done; exec cat /dev/zero > big";
    let template = json!({ "metadata": { "name": "fills" }, "spec": { "command": ["sh", "-c", script] } });
    fleet.dev.api(0).post("templates", template).await.ok(201);
    let request = json!({ "name": "loop", "template": "fills", "restart": "always", "whenFull": "queue",
        "placement": { "labels": { "case": "crash" } } });
    let request = serde_json::from_value(request).unwrap();
    let name = fleet.client.create_session(&request).await.unwrap().name;
    session_state(&fleet.client, &name, SessionState::Running).await;
    fleet
        .dev
        .cli(&["session", "exec", "loop", "--", "sh", "-c", "touch ~/go"]);

    let failed = session_state(&fleet.client, &name, SessionState::Failed).await;
    assert_eq!((failed.generation, failed.exit.unwrap().out_of_disk), (1, true));
    has_problem(&pair, "its disk has room for less").await;
    let status = crate::homes::run(&fleet.dev, "cluster status");
    assert!(status.contains("too much disk space: loop of admin"), "{status}");
}

/// Takes all blocks, also those that are reserved for root.
fn fill(disk: &FreezableDisk, file: &std::path::Path) {
    let script = r#"cat /dev/zero > "$0"; for n in $(seq 2000); do echo > "$0-$n" || break; done"#;
    let mut command = std::process::Command::new(&disk.prefix()[0]);
    command
        .args([&disk.prefix()[1], "sh", "-c", script])
        .arg(file)
        .output()
        .unwrap();
}

async fn has_problem(pair: &Pair<'_>, text: &str) {
    eventually("the problem of the agent", async || {
        let problem = pair.fleet.client.agent(&pair.first.id).await.ok()?.problem;
        problem.filter(|problem| problem.contains(text))
    })
    .await;
}
