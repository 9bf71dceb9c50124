//! An overloaded engine, whose answers arrive late.

use std::time::Duration;

use super::*;

/// Regression: each replica gave up after ten seconds, so the agent never had a leader.
#[tokio::test]
#[ignore = "slow"]
async fn second_takeover_gets_more_time() {
    let mut node = Gateway::start().await;
    let agent = start_replica(&[&node.url]);
    let (mut link, _) = node.campaigning().await;

    *agent.runtime.takeover_time.lock().unwrap() = Duration::from_hours(1);
    let seq = link.promote(9).await;
    link.renew(9, seq);
    assert_eq!(describe(&link.outcome().await), "release agent/dev 9");
    assert!(matches!(link.outcome().await, AgentFrame::LeaseCampaign(_)));

    *agent.runtime.takeover_time.lock().unwrap() = Duration::from_secs(11);
    let seq = link.promote(10).await;
    link.renew(10, seq);
    assert!(matches!(link.outcome().await, AgentFrame::Hello(_)));
}

/// Regression: a replica that led again answered a start with the failure of its earlier leadership.
#[tokio::test]
async fn start_that_the_runtime_has_fenced_runs_again() {
    let data = tempfile::tempdir().unwrap();
    let runtime = FakeRuntime::new();
    let id = AgentId::new("dev").unwrap();
    let executor = Executor::open(id, runtime.clone(), data.path(), LeaseCheck::unlimited()).unwrap();
    *runtime.fence.lock().unwrap() = FencingToken(9);

    let deposed = executor.execute(&start_command("one", "a", 8)).await;
    assert!(
        matches!(deposed, Outcome::Failed { retryable: true, .. }),
        "{deposed:?}"
    );
    let leading = executor.execute(&start_command("one", "a", 10)).await;
    assert!(matches!(leading, Outcome::Completed { .. }), "{leading:?}");
}

/// Regression: a list from before the end of a start turned the running session into a waiting one.
#[tokio::test]
async fn late_list_does_not_undo_a_start() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    let runtime = &agent.runtime;
    runtime.put("a", ObservedState::Starting);
    for session in runtime.sessions.lock().unwrap().values_mut() {
        session.scheduling.waits_for = Some("a machine".to_owned());
    }

    let delay = runtime.list_answer.lock().await;
    cause_list(&mut link, runtime, "fail-1").await;
    link.command("start", "start_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete start");
    drop(delay);

    // The next list begins after the late one was delivered. No report of the session comes in between.
    cause_list(&mut link, runtime, "fail-2").await;
    link.command("stop", "stop_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete stop");
}

/// Fails a start, and waits until the resulting self-check has read the sessions.
async fn cause_list(link: &mut gateway::Link, runtime: &FakeRuntime, name: &str) {
    let before = runtime.lists.load(Ordering::SeqCst);
    link.command(name, "start_session", name, 5);
    assert_eq!(describe(&link.outcome().await), format!("failed {name} true"));
    with_timeout("a list", async {
        while runtime.lists.load(Ordering::SeqCst) == before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}
