//! Restarts, stops that keep files, and health checks.

use std::time::Duration;

use regent_types::frame::SessionReport;
use serde_json::Value;

use super::gateway::Link;
use super::*;

/// Several intervals of the checks in these tests.
const SEVERAL_CHECKS: Duration = Duration::from_millis(500);

/// Starts session `a` with a health check that runs every 100 ms.
async fn start_checked(link: &mut Link, start_id: u64, check: Value) {
    let mut all = json!({ "interval": "100ms", "startPeriod": "0s", "failures": 2 });
    all.as_object_mut()
        .unwrap()
        .extend(check.as_object().unwrap().clone());
    let mut command = start_command(&format!("start{start_id}"), "a", 5);
    command.payload["generation"] = start_id.into();
    command.payload["startId"] = format!("1-{start_id}").into();
    command.payload["templateManifest"]["spec"]["healthCheck"] = all;
    command.payload["templateManifest"]["spec"]["ports"] =
        json!([{ "containerPort": 80 }, { "containerPort": 443, "appProtocol": "https" }]);
    link.send(&json!({ "type": "command", "payload": command }));
    let AgentFrame::Complete(complete) = link.outcome().await else {
        panic!("not completed");
    };
    assert_eq!(complete.result["metadata"].get("healthCheck"), None);
}

/// Returns the next report that is not about readiness.
async fn status(link: &mut Link) -> SessionReport {
    loop {
        match link.outcome().await {
            AgentFrame::Status(status) if status.ready || status.waits_for.is_some() => {}
            AgentFrame::Status(status) => return status,
            other => panic!("expected status, got {other:?}"),
        }
    }
}

async fn await_probes(runtime: &FakeRuntime, count: usize) {
    let target = runtime.probes.load(Ordering::SeqCst) + count;
    with_timeout("health checks", async {
        while runtime.probes.load(Ordering::SeqCst) < target {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

async fn assert_no_probes(runtime: &FakeRuntime) {
    let before = runtime.probes.load(Ordering::SeqCst);
    tokio::time::sleep(SEVERAL_CHECKS).await;
    assert_eq!(runtime.probes.load(Ordering::SeqCst), before);
}

#[tokio::test]
async fn failed_checks_halt_each_start_with_their_error() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    let cases = [
        (json!({ "tcp": {} }), None, "has no ports"),
        (
            json!({ "http": {} }),
            Some("HTTP/1.1 503 No\r\n\r\n"),
            "HTTP status 503",
        ),
        (
            json!({ "http": {} }),
            Some("nonsense\r\n\r\n"),
            "HTTP request failed",
        ),
        (
            json!({ "http": {}, "timeout": "100ms" }),
            Some("HTTP/1.1 2"),
            "timed out",
        ),
        (
            json!({ "http": { "port": 443 } }),
            Some("HTTP/1.1 200 OK\r\n\r\n"),
            "TLS handshake",
        ),
        (json!({ "command": ["3"] }), None, "exited with code 3"),
        (
            json!({ "command": ["hang"], "timeout": "100ms" }),
            None,
            "timed out",
        ),
    ];
    for ((check, response, error), start_id) in cases.into_iter().zip(1..) {
        *agent.runtime.response.lock().unwrap() = response;
        start_checked(&mut link, start_id, check).await;
        let status = status(&mut link).await;
        assert_eq!(
            (status.exit, status.start_id),
            (
                Some(Exit::Unhealthy),
                Some(regent_types::StartId::new(1, start_id))
            )
        );
        assert!(status.reason.contains(error), "{}", status.reason);
    }
    assert!(
        agent.runtime.hangups.load(Ordering::SeqCst) >= 2,
        "late programs must end"
    );
    // The runtime knows only that the program exited with code 0.
    drop(link);
    let (_link, hello) = node.welcomed(0).await;
    let report = &hello.sessions[0];
    assert_eq!(
        (report.state.as_str(), report.exit),
        ("failed", Some(Exit::Unhealthy))
    );
}

#[tokio::test]
async fn start_period_ends_with_the_first_passed_check() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    start_checked(&mut link, 1, json!({ "http": {}, "startPeriod": "1h" })).await;
    await_probes(&agent.runtime, 4).await;
    *agent.runtime.response.lock().unwrap() = Some("HTTP/1.1 302 Found\r\n\r\n");
    await_probes(&agent.runtime, 4).await;
    *agent.runtime.response.lock().unwrap() = None;
    assert_eq!(status(&mut link).await.exit, Some(Exit::Unhealthy));
}

/// Regression: after a restore, the control plane did not learn which programs were ready.
#[tokio::test]
async fn hello_repeats_the_readiness_of_a_start() {
    for response in [None, Some("HTTP/1.1 200 OK\r\n\r\n")] {
        let mut node = Gateway::start().await;
        let agent = start(&[&node.url]);
        let (mut link, _) = node.welcomed(0).await;
        *agent.runtime.response.lock().unwrap() = response;
        let mut command = start_command("start", "a", 5);
        command.payload["templateManifest"]["spec"]["ports"] = json!([{ "containerPort": 80 }]);
        link.send(&json!({ "type": "command", "payload": command }));
        assert_eq!(describe(&link.outcome().await), "complete start");
        drop(link);
        let (_link, hello) = node.welcomed(0).await;
        let report = &hello.sessions[0];
        assert_eq!(
            (report.ready, report.waits_for.is_none()),
            (response.is_some(), response.is_some())
        );
    }
}

#[tokio::test]
async fn engine_failure_and_hibernation_fail_no_check() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    agent.runtime.engine_down.store(true, Ordering::SeqCst);
    start_checked(&mut link, 1, json!({ "tcp": {} })).await;
    await_probes(&agent.runtime, 4).await;
    link.command("sleep", "hibernate_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete sleep");
    agent.runtime.engine_down.store(false, Ordering::SeqCst);
    assert_no_probes(&agent.runtime).await;
    link.command("wake", "wake_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete wake");
    assert_eq!(status(&mut link).await.exit, Some(Exit::Unhealthy));
}

#[tokio::test]
async fn restarted_agent_or_new_leader_continues_checks() {
    for replica in [false, true] {
        let mut node = Gateway::start().await;
        let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
        runtime.put("a", ObservedState::Running);
        for one in runtime.sessions.lock().unwrap().values_mut() {
            let check = json!({ "tcp": {}, "interval": "100ms", "startPeriod": "0s" });
            one.notes.health_check = serde_json::from_value(json!({ "settings": check })).unwrap();
        }
        let options = if replica { replica_options } else { options };
        let agent = start_with(options(&[&node.url], &data), data, runtime);
        let mut link = if replica {
            let (mut link, _) = node.campaigning().await;
            assert_no_probes(&agent.runtime).await;
            let seq = link.promote(9).await;
            link.renew(9, seq);
            link.hello().await;
            link.welcome(0, Some(9));
            link
        } else {
            node.welcomed(0).await.0
        };
        assert_eq!(status(&mut link).await.exit, Some(Exit::Unhealthy));
    }
}

#[tokio::test]
async fn exit_during_a_start_is_reported_before_its_outcome() {
    let mut node = Gateway::start().await;
    let _agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    link.command("one", "start_session", "brief", 5);
    assert_eq!(status(&mut link).await.exit, Some(Exit::Code(3)));
    assert_eq!(describe(&link.outcome().await), "complete one");
}
