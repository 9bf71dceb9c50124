//! Users read the logs of sessions, also of ended ones.

use regent_harness::sessions::Scenarios;
use regent_harness::{Dev, eventually};
use regent_types::agent::AgentStatus;
use regent_types::session::SessionState;

#[tokio::test]
async fn followed_log_survives_wake_and_failures() {
    Scenarios::with_processes(Dev::start())
        .followed_log_survives_wake_and_failures(1)
        .await;
}

#[tokio::test]
async fn failed_session_shows_its_last_output() {
    Scenarios::with_processes(Dev::single())
        .failed_session_shows_its_last_output()
        .await;
}

/// A program that prints as fast as it can neither fills the disk nor disturbs the agent.
#[tokio::test]
#[ignore = "variation"]
async fn log_of_a_busy_program_stays_small() {
    let scenarios = Scenarios::with_processes(Dev::single());
    let dev = &scenarios.dev;
    let session = scenarios.start("busy", "exec yes", SessionState::Running).await;
    let log = session.metadata["log"].as_str().unwrap();
    let size = |path: &str| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
    eventually("both files of the log", || async {
        (size(&format!("{log}.1")) > 0 && size(log) > 0).then_some(())
    })
    .await;
    let epoch = dev.client().agent(&dev.agent_id()).await.unwrap().epoch;
    for _ in 0..20 {
        assert!(size(log) + size(&format!("{log}.1")) < 9 << 20);
        // Each request waits for the agent.
        let (code, ..) = dev.cli(&["session", "exec", "busy", "--", "true"]);
        assert_eq!(code, 0);
    }
    let agent = dev.client().agent(&dev.agent_id()).await.unwrap();
    assert_eq!((agent.status, agent.epoch), (AgentStatus::Online, epoch));
}

#[tokio::test]
#[ignore = "variation"]
async fn log_of_a_process_has_its_bytes_in_order_or_marks_a_gap() {
    let scenarios = Scenarios::with_processes(Dev::single());
    scenarios.log_has_the_bytes_of_the_program().await;
    scenarios.slow_reader_is_told_of_lost_lines().await;
    let script = "seq 100; printf wrong >&2; exit 3";
    let failed = scenarios.start("bad", script, SessionState::Failed).await;
    assert!(failed.last_output.unwrap().ends_with("99\n100\nwrong"));
    let dev = &scenarios.dev;
    let tail = dev.cli_output(&["session", "logs", "--tail", "2", "bad"]);
    assert_eq!(tail, "100\nwrong");
    let list = dev.cli_output(&["session", "list", "--all", "--output", "json"]);
    assert!(list.contains("lastOutput"), "{list}");
}
