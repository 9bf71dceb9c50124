//! Tests the whole agent with a real WebSocket, a scripted gateway and a fake runtime.

#![allow(clippy::unwrap_used)] // clippy.toml allows it only in test functions

mod control_session;
mod gateway;
mod replica_session;
mod slow_engine;
mod survival;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::ws::Message;
use gateway::{FakeRuntime, Gateway, LAST_TOKEN, TOKEN, with_timeout};
use regent_agent::control::{Fatal, key_of};
use regent_agent::execute::Executor;
use regent_agent::execute::journal::{Intent, Journal, Outcome, RunKey};
use regent_agent::execute::lease_check::LeaseCheck;
use regent_agent::{Error, Options, run};
use regent_client::clock::boot_ms;
use regent_linux::files;
use regent_runtime::fence::Fence;
use regent_runtime::{Exit, ObservedState, RuntimeError, RuntimeEvent};
use regent_types::frame::{AgentFrame, CommandFrame};
use regent_types::{AgentId, CommandId, FencingToken, ReplicaName, SessionName, StartId};
use serde_json::json;
use tempfile::TempDir;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

struct Agent {
    runtime: Arc<FakeRuntime>,
    data: TempDir,
    shutdown: CancellationToken,
    running: JoinHandle<Result<(), Error>>,
}

fn options(servers: &[&str], data: &TempDir) -> Options {
    let servers = servers.iter().map(ToString::to_string).collect();
    Options::new(
        AgentId::new("dev").unwrap(),
        servers,
        TOKEN.to_owned(),
        data.path(),
    )
}

fn start_with(options: Options, data: TempDir, runtime: Arc<FakeRuntime>) -> Agent {
    let shutdown = CancellationToken::new();
    Agent {
        running: tokio::spawn(run(options, runtime.clone(), shutdown.clone())),
        runtime,
        data,
        shutdown,
    }
}

fn start(servers: &[&str]) -> Agent {
    let data = tempfile::tempdir().unwrap();
    start_with(options(servers, &data), data, FakeRuntime::new())
}

impl Agent {
    async fn ended(self) -> Result<(), Error> {
        with_timeout("the agent's end", self.running).await.unwrap()
    }
}

fn describe(frame: &AgentFrame) -> String {
    match frame {
        AgentFrame::Ack(ack) => format!("ack {}", ack.command_id),
        AgentFrame::Complete(complete) => format!("complete {}", complete.command_id),
        AgentFrame::Failed(failed) => format!("failed {} {}", failed.command_id, failed.retryable),
        AgentFrame::LeaseRelease(lease) => format!("release {} {}", lease.name, lease.token),
        AgentFrame::Status(status) => format!("status {} {}", status.session_id, status.state.as_str()),
        other => format!("{other:?}"),
    }
}

#[tokio::test]
async fn agent_registers_says_hello_and_executes_commands() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, hello) = node.welcomed(0).await;
    assert_eq!(node.registrations.load(Ordering::SeqCst), 1);
    assert_eq!(link.query, "agent_id=dev&protocol=3");
    assert_eq!(
        (hello.protocol, hello.runtime_id.as_str(), hello.sessions.len()),
        (3, "fake:1", 0)
    );
    link.command("one", "start_session", "a", 5);
    assert_eq!(describe(&link.answer().await), "ack one");
    let AgentFrame::Complete(complete) = link.answer().await else {
        panic!("not completed");
    };
    assert_eq!(complete.result["url"], "http://a/");
    assert_eq!(complete.result["metadata"]["pid"], 7);
    for (action, expected) in [
        ("hibernate_session", "complete"),
        ("wake_session", "complete"),
        ("stop_session", "complete"),
    ] {
        link.command(action, action, "a", 5);
        assert_eq!(describe(&link.outcome().await), format!("{expected} {action}"));
    }
    link.command("dance", "dance", "a", 5);
    assert_eq!(describe(&link.outcome().await), "failed dance false");
    assert!(agent.runtime.names().is_empty());
}

#[tokio::test]
async fn slow_start_blocks_no_heartbeats_or_other_commands_fault_15() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    link.command("slow", "start_session", "slow-1", 5);
    assert_eq!(describe(&link.answer().await), "ack slow");
    link.command("stop", "stop_session", "slow-1", 5);
    link.command("quick", "start_session", "b", 5);
    assert_eq!(describe(&link.outcome().await), "complete quick");
    for _ in 0..3 {
        assert!(matches!(link.next().await, AgentFrame::Heartbeat(_)));
    }
    agent.runtime.permits.add_permits(1);
    assert_eq!(describe(&link.outcome().await), "complete slow");
    assert_eq!(
        describe(&link.outcome().await),
        "complete stop",
        "commands for one session execute in order"
    );
}

/// Regression: a start that was pulling its image went on after a deleted agent had ended its programs.
#[tokio::test]
async fn exit_cancels_a_slow_start() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    link.command("slow", "start_session", "slow-1", 5);
    assert_eq!(describe(&link.answer().await), "ack slow");
    let runtime = agent.runtime.clone();
    agent.shutdown.cancel();
    agent.ended().await.unwrap();
    tokio::task::yield_now().await;
    // A start that still waits would take it.
    runtime.permits.add_permits(1);
    assert_eq!(runtime.permits.available_permits(), 1);
}

/// Deletes an agent with one running session. Returns its error, and whether each of its sessions still runs.
async fn delete_after(prepare: impl FnOnce(&FakeRuntime)) -> (Error, Vec<bool>) {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (link, _) = node.welcomed(0).await;
    let runtime = agent.runtime.clone();
    runtime.put("early", ObservedState::Running);
    prepare(&runtime);
    node.is_deleted.store(true, Ordering::SeqCst);
    drop(link);
    let error = agent.ended().await.unwrap_err();
    let sessions = runtime.sessions.lock().unwrap();
    let runs = sessions
        .values()
        .map(|found| found.state == ObservedState::Running);
    (error, runs.collect())
}

#[tokio::test]
async fn deleted_agent_also_ends_the_program_of_a_late_start() {
    let (error, runs) = delete_after(|runtime| *runtime.late_start.lock().unwrap() = Some("late")).await;
    assert!(matches!(error, Error::Deleted { .. }), "{error:?}");
    assert_eq!(runs, [false, false]);
}

/// Regression: the agent gave up after two quick failures, and reported success.
#[tokio::test]
async fn deleted_agent_retries_to_end_a_program() {
    let failure = || RuntimeError::StopIncomplete {
        session: SessionName::new("early").unwrap(),
        left: "requested by the test".to_owned(),
    };
    let (error, runs) =
        delete_after(|runtime| *runtime.halt_errors.lock().unwrap() = vec![failure(), failure()]).await;
    assert!(matches!(error, Error::Deleted { .. }), "{error:?}");
    assert_eq!(runs, [false]);
}

/// Regression: a standby did not know the token of the last leader, so the fence rejected it.
#[tokio::test]
async fn deleted_agent_passes_the_fence_of_its_leaders_only() {
    let behind = |fence| delete_after(move |runtime| *runtime.fence.lock().unwrap() = FencingToken(fence));
    assert_eq!(behind(LAST_TOKEN).await.1, [false]);
    let (error, runs) = behind(LAST_TOKEN + 1).await;
    assert!(matches!(error, Error::DeletedAndFenced), "{error:?}");
    assert_eq!(runs, [true]);
}

/// Regression: on Docker, it ended the programs of a new agent with the same id and another data folder.
#[tokio::test]
async fn deleted_agent_spares_the_sessions_of_a_new_one() {
    let (error, runs) = delete_after(|runtime| {
        for session in runtime.sessions.lock().unwrap().values_mut() {
            session.token = FencingToken(LAST_TOKEN + 1);
        }
    })
    .await;
    assert!(matches!(error, Error::DeletedAndFenced), "{error:?}");
    assert_eq!(runs, [true]);
}

#[tokio::test]
async fn reconnects_to_next_node_without_repeating_commands() {
    let (mut one, mut two) = (Gateway::start().await, Gateway::start().await);
    let agent = start(&[&one.url, &two.url]);
    let (first, second) = tokio::select! {
        (link, _) = one.welcomed(0) => (link, &mut two),
        (link, _) = two.welcomed(0) => (link, &mut one),
    };
    let mut link = first;
    link.command("slow", "start_session", "slow-1", 5);
    assert_eq!(describe(&link.answer().await), "ack slow");
    drop(link);
    // The command ends while the agent is disconnected. The new connection must be able to send (fault 7).
    agent.runtime.permits.add_permits(1);
    let (mut link, _) = second.welcomed(0).await;
    link.command("slow", "start_session", "slow-1", 5);
    assert_eq!(describe(&link.outcome().await), "complete slow");
    assert_eq!(agent.runtime.starts.load(Ordering::SeqCst), 1);
    let registrations = one.registrations.load(Ordering::SeqCst) + two.registrations.load(Ordering::SeqCst);
    assert_eq!(
        registrations, 1,
        "reconnecting must not register again, because that writes to the log"
    );
}

#[tokio::test]
async fn each_message_is_one_frame_fault_6() {
    let mut node = Gateway::start().await;
    let _agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    for n in 0..40 {
        link.command(&format!("c{n}"), "start_session", &format!("s{n}"), 5);
    }
    // `Link::next` panics if a message is not exactly one frame.
    let mut completed = BTreeSet::new();
    while completed.len() < 40 {
        completed.insert(describe(&link.outcome().await));
    }
}

#[tokio::test]
async fn malformed_and_unknown_frames_are_ignored() {
    let mut node = Gateway::start().await;
    let _agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    for text in [
        "",
        "{",
        "[]",
        "{\"type\":\"later\"}",
        "{\"type\":\"command\",\"payload\":{}}",
    ] {
        link.send_text(text);
    }
    link.command("one", "start_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete one");
}

#[tokio::test]
async fn runtime_panic_fails_only_its_command() {
    let mut node = Gateway::start().await;
    let _agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    link.command("one", "start_session", "panic-1", 5);
    assert_eq!(describe(&link.outcome().await), "failed one true");
    link.command("two", "stop_session", "panic-1", 5);
    assert_eq!(describe(&link.outcome().await), "complete two");
}

/// Writes the journal entry of an interrupted command `one` that starts session `a`.
fn interrupted_start(data: &TempDir) -> RunKey {
    let key = RunKey {
        command: CommandId::new("one").unwrap(),
        run: 1,
    };
    let intent = Intent {
        session: Some(SessionName::new("a").unwrap()),
        start_id: StartId::new(1, 1),
        action: "start_session".to_owned(),
        token: FencingToken(5),
        started_at_ms: u64::MAX / 2,
    };
    Journal::open(data.path()).unwrap().begin(&key, intent).unwrap();
    key
}

#[tokio::test]
async fn completed_start_is_reported_once_after_a_crash() {
    let mut node = Gateway::start().await;
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    // State of an agent that was killed after the runtime had started the session.
    interrupted_start(&data);
    runtime.put("a", ObservedState::Running);

    let agent = start_with(options(&[&node.url], &data), data, runtime);
    let (mut link, hello) = node.welcomed(0).await;
    assert_eq!(hello.sessions.len(), 1, "the session is adopted");
    link.command("one", "start_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete one");
    assert_eq!(agent.runtime.starts.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn older_token_is_rejected_after_a_restart() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    link.command("new", "start_session", "a", 9);
    assert_eq!(describe(&link.outcome().await), "complete new");
    agent.shutdown.cancel();
    let (data, runtime) = (agent.data, agent.runtime);
    with_timeout("the agent's end", agent.running)
        .await
        .unwrap()
        .unwrap();

    let agent = start_with(options(&[&node.url], &data), data, runtime);
    let (mut link, _) = node.welcomed(0).await;
    link.command("old", "stop_session", "a", 8);
    assert_eq!(describe(&link.outcome().await), "failed old false");
    assert_eq!(agent.runtime.names(), ["a"]);
}

#[tokio::test]
async fn older_revision_base_is_rejected_after_a_restart() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(8).await;
    assert!(matches!(link.next().await, AgentFrame::Heartbeat(_)));
    agent.shutdown.cancel();
    let data = agent.data;
    with_timeout("the agent's end", agent.running)
        .await
        .unwrap()
        .unwrap();

    let _agent = start_with(options(&[&node.url], &data), data, FakeRuntime::new());
    let (link, _) = node.welcomed(7).await;
    link.command("one", "start_session", "a", 5);
    let (mut link, _) = node.welcomed(8).await;
    link.command("one", "start_session", "a", 5);
    assert_eq!(describe(&link.outcome().await), "complete one");
}

#[tokio::test]
async fn superseded_agent_exits_and_keeps_its_sessions() {
    for by_frame in [true, false] {
        let mut node = Gateway::start().await;
        let data = tempfile::tempdir().unwrap();
        let runtime = FakeRuntime::new();
        runtime.put("a", ObservedState::Running);
        // Its sessions belong to the newer process, even if this one should stop them on exit.
        let options = Options {
            stop_sessions_on_exit: true,
            ..options(&[&node.url], &data)
        };
        let agent = start_with(options, data, runtime.clone());
        let (link, _) = node.welcomed(0).await;
        if by_frame {
            link.send(&json!({ "type": "superseded", "payload": { "reason": "epoch 9" } }));
        } else {
            link.close(4001);
        }
        let ended = agent.ended().await;
        assert!(
            matches!(ended, Err(Error::Fatal(Fatal::Superseded { .. }))),
            "{ended:?}"
        );
        assert_eq!(runtime.names(), ["a"]);
    }
}

#[tokio::test]
async fn exits_are_reported_with_their_codes() {
    let mut node = Gateway::start().await;
    let agent = start(&[&node.url]);
    let (mut link, _) = node.welcomed(0).await;
    assert!(matches!(link.next().await, AgentFrame::Heartbeat(_)));
    for (session, exit, state) in [("a", Exit::Code(0), "terminated"), ("b", Exit::Code(3), "failed")] {
        let exited = RuntimeEvent::Exited {
            session: SessionName::new(session).unwrap(),
            start_id: StartId::new(1, 1),
            token: FencingToken(5),
            exit,
            details: None,
        };
        agent.runtime.events.send(exited).unwrap();
        let AgentFrame::Status(status) = link.outcome().await else {
            panic!("no status");
        };
        assert_eq!(
            (status.state.as_str(), status.start_id),
            (state, Some(regent_types::StartId::new(1, 1)))
        );
        assert!(status.reason.contains("code"), "{}", status.reason);
    }
    // A list replaces lost events.
    agent.runtime.put("c", ObservedState::Exited(Exit::Signal(9)));
    agent.runtime.events.send(RuntimeEvent::Lagged).unwrap();
    assert_eq!(describe(&link.outcome().await), "status c failed");
}

#[tokio::test]
async fn agent_closes_connection_and_stops_sessions_only_on_request() {
    for stop_sessions_on_exit in [false, true] {
        let mut node = Gateway::start().await;
        let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
        runtime.put("a", ObservedState::Running);
        let options = Options {
            stop_sessions_on_exit,
            ..options(&[&node.url], &data)
        };
        let agent = start_with(options, data, runtime.clone());
        let (mut link, _) = node.welcomed(0).await;
        agent.shutdown.cancel();
        let last_message = loop {
            match link.message().await {
                Some(Message::Text(_)) => {}
                other => break other,
            }
        };
        assert!(matches!(last_message, Some(Message::Close(Some(frame))) if frame.code == 1000));
        agent.ended().await.unwrap();
        assert_eq!(runtime.names().is_empty(), stop_sessions_on_exit);
    }
}

#[tokio::test]
async fn agent_exits_if_its_token_is_never_accepted() {
    let node = Gateway::start().await;
    let data = tempfile::tempdir().unwrap();
    let options = Options {
        token: "wrong".to_owned(),
        ..options(&[&node.url], &data)
    };
    let ended = start_with(options, data, FakeRuntime::new()).ended().await;
    assert!(
        matches!(&ended, Err(Error::Refused(why)) if why.contains("unknown token")),
        "{ended:?}"
    );
}

fn replica_options(servers: &[&str], data: &TempDir) -> Options {
    Options {
        replica: Some(ReplicaName::new("r1").unwrap()),
        ..options(servers, data)
    }
}

fn start_replica(servers: &[&str]) -> Agent {
    let data = tempfile::tempdir().unwrap();
    start_with(replica_options(servers, &data), data, FakeRuntime::new())
}

#[tokio::test]
async fn replica_changes_nothing_before_its_takeover() {
    let mut node = Gateway::start().await;
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    // The current leader of the same data folder is executing this command.
    let key = interrupted_start(&data);
    runtime.put("a", ObservedState::Running);
    let agent = start_with(replica_options(&[&node.url], &data), data, runtime.clone());
    let (fence, journal) = (
        Fence::open(agent.data.path()).unwrap(),
        Journal::open(agent.data.path()).unwrap(),
    );
    let outcome = || journal.get(&key).unwrap().unwrap().outcome;

    let (mut link, hello) = node.campaigning().await;
    assert_eq!(link.query, "agent_id=dev&replica=r1&protocol=3");
    assert_eq!((hello.leases.len(), hello.sessions.len()), (0, 1));
    runtime.put("c", ObservedState::Running);
    link.command("early", "start_session", "b", 9);
    let seq = link.promote(9).await;
    assert_eq!(
        (fence.highest().unwrap(), outcome()),
        (FencingToken(0), None),
        "a grant alone does not allow a takeover"
    );
    link.renew(9, seq);
    let hello = link.hello().await;
    assert_eq!(
        fence.highest().unwrap(),
        FencingToken(9),
        "the fence must be raised before hello contains the token"
    );
    assert_eq!(
        (hello.leases[0].token, hello.sessions.len()),
        (FencingToken(9), 2)
    );
    assert!(
        outcome().is_some(),
        "the completed action of the previous leader is recorded"
    );
    link.welcome(0, Some(9));
    link.command("one", "start_session", "a", 9);
    assert_eq!(describe(&link.outcome().await), "complete one");
    link.command("two", "start_session", "b", 9);
    assert_eq!(describe(&link.outcome().await), "complete two");
    assert_eq!(
        runtime.starts.load(Ordering::SeqCst),
        1,
        "the early command is ignored, and command one had completed"
    );
}

#[tokio::test]
async fn exiting_leader_reports_outcomes_then_releases_the_lease() {
    for busy in [false, true] {
        let mut node = Gateway::start().await;
        let agent = start_replica(&[&node.url]);
        let (mut link, _) = node.led(9).await;
        if busy {
            link.command("slow", "start_session", "slow-1", 9);
            loop {
                match link.answer().await {
                    AgentFrame::Ack(_) => break,
                    AgentFrame::LeaseKeepalive(_) => {}
                    other => panic!("expected ack, got {other:?}"),
                }
            }
        }
        agent.shutdown.cancel();
        if busy {
            agent.runtime.permits.add_permits(1);
            assert_eq!(describe(&link.outcome().await), "complete slow");
        }
        assert_eq!(describe(&link.outcome().await), "release agent/dev 9");
        assert!(matches!(link.message().await, Some(Message::Close(Some(frame))) if frame.code == 1000));
        agent.ended().await.unwrap();
    }
}

#[tokio::test]
async fn exiting_standby_releases_nothing_and_stops_no_sessions() {
    let mut node = Gateway::start().await;
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    runtime.put("a", ObservedState::Running);
    let options = Options {
        stop_sessions_on_exit: true,
        ..replica_options(&[&node.url], &data)
    };
    let agent = start_with(options, data, runtime.clone());
    let (mut link, _) = node.campaigning().await;
    agent.shutdown.cancel();
    loop {
        match link.message().await {
            Some(Message::Text(text)) => assert!(!text.contains("lease_release"), "{text}"),
            other => break assert!(matches!(other, Some(Message::Close(_))), "{other:?}"),
        }
    }
    agent.ended().await.unwrap();
    assert_eq!(runtime.names(), ["a"], "the sessions belong to the leader");
}

#[tokio::test]
async fn leader_keeps_its_lease_over_a_new_connection() {
    let (mut one, mut two) = (Gateway::start().await, Gateway::start().await);
    let agent = start_replica(&[&one.url, &two.url]);
    let (link, other) = tokio::select! {
        (link, _) = one.led(9) => (link, &mut two),
        (link, _) = two.led(9) => (link, &mut one),
    };
    drop(link);
    let mut link = other.link().await;
    let hello = link.hello().await;
    assert_eq!(hello.leases[0].token, FencingToken(9));
    link.welcome(0, Some(9));
    link.command("one", "start_session", "a", 9);
    assert_eq!(describe(&link.outcome().await), "complete one");
    assert_eq!(agent.runtime.starts.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn replica_releases_the_lease_if_it_cannot_raise_the_fence() {
    let mut node = Gateway::start().await;
    let agent = start_replica(&[&node.url]);
    let (mut link, _) = node.campaigning().await;
    // Another replica on this host leads under a newer token.
    Fence::open(agent.data.path())
        .unwrap()
        .admit(FencingToken(12))
        .unwrap();
    let seq = link.promote(9).await;
    link.renew(9, seq);
    assert_eq!(describe(&link.outcome().await), "release agent/dev 9");
    assert!(matches!(link.outcome().await, AgentFrame::LeaseCampaign(_)));
}

fn start_command(id: &str, session: &str, token: u64) -> CommandFrame {
    serde_json::from_value(json!({
        "commandId": id, "run": 1, "action": "start_session", "token": token, "attempt": 1, "payload": {
            "sessionId": session, "startId": "1-1", "homeId": regent_conformance::home(session).id, "generation": 1, "user": "alice", "template": "demo",
            "templateManifest": { "metadata": { "name": "demo" }, "spec": { "command": ["true"] } } }
    }))
    .unwrap()
}

#[tokio::test]
async fn expired_lease_prevents_action_and_records() {
    let (data, runtime, lease_check) = (
        tempfile::tempdir().unwrap(),
        FakeRuntime::new(),
        LeaseCheck::for_replica(),
    );
    let id = AgentId::new("dev").unwrap();
    let executor = Executor::open(id, runtime.clone(), data.path(), lease_check.clone()).unwrap();
    let one = start_command("one", "a", 9);
    lease_check.set(Some((FencingToken(9), boot_ms())));
    let refused = executor.execute(&one).await;
    assert!(
        matches!(&refused, Outcome::Failed { retryable: true, error, .. } if error.starts_with("not started")),
        "{refused:?}"
    );
    assert_eq!(runtime.starts.load(Ordering::SeqCst), 0);
    assert_eq!(
        Journal::open(data.path()).unwrap().get(&key_of(&one)).unwrap(),
        None
    );
    assert_eq!(
        executor.highest().unwrap(),
        FencingToken(0),
        "the fence must not be raised"
    );
    lease_check.set(Some((FencingToken(9), boot_ms() + 600_000)));
    assert!(matches!(executor.execute(&one).await, Outcome::Completed { .. }));
}

/// Writing the intent may take longer than the lease lasts.
#[tokio::test]
async fn lease_expiring_during_journal_write_prevents_the_action() {
    let (data, runtime, lease_check) = (
        tempfile::tempdir().unwrap(),
        FakeRuntime::new(),
        LeaseCheck::for_replica(),
    );
    let id = AgentId::new("dev").unwrap();
    let executor = Executor::open(id, runtime.clone(), data.path(), lease_check.clone()).unwrap();
    let one = start_command("one", "a", 9);
    // A named pipe in place of the journal entry blocks the journal until this test opens it.
    let pipe = data
        .path()
        .join("journal")
        .join(format!("{}.1.json", files::folder_name("one")));
    rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
    lease_check.set(Some((FencingToken(9), boot_ms() + 600_000)));
    let executing = tokio::spawn(async move { executor.execute(&one).await });
    let opened = tokio::task::spawn_blocking(move || std::fs::OpenOptions::new().write(true).open(pipe));
    // Opening succeeds once the journal reads the pipe, after the first lease check and the fence.
    let writer = with_timeout("the journal to read the pipe", opened)
        .await
        .unwrap()
        .unwrap();
    lease_check.set(None);
    drop(writer);
    let refused = with_timeout("the refusal", executing).await.unwrap();
    assert!(
        matches!(&refused, Outcome::Failed { retryable: true, error, .. } if error.starts_with("not started")),
        "{refused:?}"
    );
    assert_eq!(runtime.starts.load(Ordering::SeqCst), 0);
}

/// Regression: sessions that had filled the disk could not be stopped.
#[tokio::test]
async fn stop_works_if_the_journal_cannot_be_written() {
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    let id = AgentId::new("dev").unwrap();
    let executor = Executor::open(id, runtime.clone(), data.path(), LeaseCheck::unlimited()).unwrap();
    runtime.put("a", ObservedState::Running);
    std::fs::remove_dir_all(data.path().join("journal")).unwrap();
    let stop = serde_json::from_value(json!({
        "commandId": "two", "run": 1, "action": "stop_session", "token": 9, "attempt": 1,
        "payload": { "sessionId": "a", "startId": "1-1", "generation": 1 }
    }));
    let stopped = executor.execute(&stop.unwrap()).await;
    assert!(matches!(stopped, Outcome::Completed { .. }), "{stopped:?}");
    assert!(runtime.sessions.lock().unwrap().is_empty());
    let started = executor.execute(&start_command("one", "b", 9)).await;
    assert!(
        matches!(started, Outcome::Failed { retryable: true, .. }),
        "{started:?}"
    );
}

/// Regression: replicas share the journal, and the first outcome is final. A failure of the old leader hid
/// the newer leader's outcome.
#[tokio::test]
async fn failure_under_an_old_leadership_is_not_recorded() {
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    let open = || {
        let id = AgentId::new("dev").unwrap();
        Executor::open(id, runtime.clone(), data.path(), LeaseCheck::unlimited()).unwrap()
    };
    let (old, new) = (open(), open());
    let slow = start_command("one", "slow-fail", 8);
    let executing = {
        let slow = slow.clone();
        tokio::spawn(async move { old.execute(&slow).await })
    };
    with_timeout("the old leader's start", async {
        while runtime.starts.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    new.take_over(FencingToken(9)).await.unwrap();
    runtime.permits.add_permits(1);
    let failed = with_timeout("its end", executing).await.unwrap();
    assert!(matches!(failed, Outcome::Failed { .. }), "{failed:?}");
    let entry = Journal::open(data.path())
        .unwrap()
        .get(&key_of(&slow))
        .unwrap()
        .unwrap();
    assert_eq!(entry.outcome, None, "the newer leader must determine the outcome");
}

/// Regression: a replica that led again took its own failing start for completed, so a session without a container counted as running.
#[tokio::test]
async fn takeover_does_not_complete_an_action_of_its_own_process() {
    let (data, runtime) = (tempfile::tempdir().unwrap(), FakeRuntime::new());
    let id = AgentId::new("dev").unwrap();
    let executor = Executor::open(id, runtime.clone(), data.path(), LeaseCheck::unlimited()).unwrap();
    let execute = |token| {
        let executor = executor.clone();
        tokio::spawn(async move { executor.execute(&start_command("one", "slow-fail", token)).await })
    };
    let first = execute(8);
    with_timeout("the start", async {
        while runtime.starts.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    runtime.put("slow-fail", ObservedState::Running);
    assert_eq!(executor.take_over(FencingToken(9)).await.unwrap().outcomes, []);

    runtime.permits.add_permits(2);
    with_timeout("its end", first).await.unwrap();
    // A list can be older than the end of the rollback.
    assert_eq!(executor.take_over(FencingToken(10)).await.unwrap().outcomes, []);

    let repeated = with_timeout("the redelivery", execute(10)).await.unwrap();
    assert!(matches!(repeated, Outcome::Failed { .. }), "{repeated:?}");
    assert_eq!(runtime.starts.load(Ordering::SeqCst), 2);
}
