//! Tests the session state machine of an agent without replicas. Frames and times are passed directly,
//! without network or clock.

use std::collections::BTreeMap;

use regent_agent::control::{
    ClusterIdentity, Controller, EXITED_SESSION_RETENTION, Effect, Fatal, InitialState, MAX_PARALLEL,
    MAX_QUEUED, MAX_REMEMBERED,
};
use regent_agent::execute::journal::{Outcome, RunKey};
use regent_runtime::{Exit, Observed, ObservedState};
use regent_types::frame::{AgentFrame, CommandFrame, Reason, ServerFrame, Welcome};
use regent_types::session::SessionState;
use regent_types::{ClusterId, CommandId, Epoch, FencingToken, NodeId, SessionName, StartId};
use serde_json::json;

const HEARTBEAT: u64 = 1000;

fn cluster(base: u64) -> ClusterIdentity {
    ClusterIdentity {
        cluster_id: ClusterId::new("c-1").unwrap(),
        base,
        origin: None,
    }
}

fn welcome(cluster: &ClusterIdentity) -> ServerFrame {
    ServerFrame::Welcome(Welcome {
        cluster_id: cluster.cluster_id.clone(),
        base: cluster.base,
        epoch: Epoch(5),
        token: Some(FencingToken(5)),
        heartbeat_ms: HEARTBEAT,
        stale_ms: 4 * HEARTBEAT,
        protocol: 3,
        node: NodeId(1),
        features: Vec::new(),
        key: regent_types::save::ConnectionKey::default(),
        former_cluster_ids: Vec::new(),
    })
}

fn command(id: &str, run: u32, action: &str, session: &str, token: u64) -> CommandFrame {
    CommandFrame {
        command_id: CommandId::new(id).unwrap(),
        run,
        action: action.to_owned(),
        payload: json!({ "sessionId": session, "startId": "1-1", "generation": 1 }),
        token: FencingToken(token),
        attempt: 1,
        deadline: None,
        sender: None,
        stop: None,
    }
}

fn start(id: &str, session: &str) -> CommandFrame {
    command(id, 1, "start_session", session, 5)
}

fn done() -> Outcome {
    Outcome::Completed {
        result: json!({ "url": "http://x" }),
    }
}

fn key(command: &CommandFrame) -> RunKey {
    RunKey {
        command: command.command_id.clone(),
        run: command.run,
    }
}

fn observed(session: &str, state: ObservedState) -> Observed {
    Observed {
        session: SessionName::new(session).unwrap(),
        start_id: StartId::new(1, 1),
        token: FencingToken(5),
        state,
        pid: None,
        port: None,
        url: None,
        started_at_ms: None,
        metadata: BTreeMap::new(),
        notes: regent_runtime::StartNotes::default(),
        scheduling: regent_runtime::Scheduling::default(),
    }
}

/// Returns the effects as short texts, without heartbeats and pings.
fn effects(session: &mut Controller) -> Vec<String> {
    let mut words = Vec::new();
    while let Some(effect) = session.next_effect() {
        words.push(match effect {
            Effect::Send(frame) => match *frame {
                AgentFrame::Heartbeat(_) => continue,
                AgentFrame::Hello(hello) => format!("hello {}", hello.sessions.len()),
                AgentFrame::Ack(ack) => format!("ack {}.{}", ack.command_id, ack.run.unwrap()),
                AgentFrame::Complete(c) => {
                    format!("complete {}.{} {}", c.command_id, c.run.unwrap(), c.result["url"])
                }
                AgentFrame::Failed(f) => format!(
                    "failed {}.{} {} {}",
                    f.command_id,
                    f.run.unwrap(),
                    f.retryable,
                    f.error
                ),
                AgentFrame::Status(s) => format!("status {} {} {}", s.session_id, s.state.as_str(), s.reason),
                other => format!("{other:?}"),
            },
            Effect::Ping | Effect::ListHomes => continue,
            Effect::SaveCluster(membership) => format!("remember {}", membership.base),
            Effect::Execute(command) => format!("begin {}.{}", command.command_id, command.run),
            Effect::TakeOver(token) => format!("take over {token}"),
            Effect::Forget(key) => format!("forget {}", key.command),
            Effect::Remove(session) => format!("remove {}", session.session),
            Effect::OpenStream(request) => format!("open {} of {}", request.target, request.session_id),
            Effect::Reconnect(reason) => format!("reconnect: {reason}"),
            Effect::Exit(fatal) => format!("end: {fatal}"),
        });
    }
    words
}

fn connect(session: &mut Controller, now: u64) {
    session.connected(now, &[]);
    session.frame(now, welcome(&cluster(0)));
    effects(session);
}

fn up() -> Controller {
    let mut session = Controller::new(InitialState::default());
    connect(&mut session, 0);
    session
}

/// Regression: a huge interval overflowed the time of the next heartbeat.
#[test]
fn huge_heartbeat_interval_is_limited() {
    let mut session = Controller::new(InitialState::default());
    session.connected(1_000, &[]);
    let ServerFrame::Welcome(mut frame) = welcome(&cluster(0)) else {
        unreachable!("`welcome` returns a welcome frame")
    };
    frame.heartbeat_ms = u64::MAX;
    session.frame(1_000, ServerFrame::Welcome(frame));
    assert!(session.is_up());
    assert_eq!(session.next_tick(), Some(1_000 + 3_600_000));
}

/// Regression: after a reboot or a killed `regent dev`, all sessions came back as failed.
#[test]
fn session_with_unknown_exit_is_missing_not_failed() {
    let mut session = Controller::new(InitialState::default());
    session.connected(
        0,
        &[
            observed("a", ObservedState::Exited(Exit::Unknown)),
            observed("b", ObservedState::Running),
        ],
    );
    assert_eq!(effects(&mut session), ["hello 1"]);
    session.frame(0, welcome(&cluster(0)));
    assert_eq!(
        effects(&mut session),
        ["remember 0"],
        "no status must report a failure"
    );

    // No command removes its remains if the session continues on another agent.
    session.record_traffic(EXITED_SESSION_RETENTION);
    session.tick(EXITED_SESSION_RETENTION);
    assert_eq!(effects(&mut session), ["remove a"]);
}

/// Regression: after a power cut during its start, a session counted as running for ever.
#[test]
fn exit_follows_an_outcome_from_before_a_reboot() {
    for action in ["start_session", "wake_session", "hibernate_session"] {
        let interrupted = command("one", 1, action, "a", 5);
        let mut session = Controller::new(InitialState {
            outcomes: vec![(key(&interrupted), done())],
            ..InitialState::default()
        });
        session.connected(0, &[observed("a", ObservedState::Exited(Exit::Unknown))]);
        session.frame(0, welcome(&cluster(0)));
        effects(&mut session);
        session.frame(0, ServerFrame::Command(interrupted));
        let [outcome, exit] = effects(&mut session).try_into().unwrap();
        assert!(outcome.starts_with("complete"), "{outcome}");
        assert!(exit.starts_with("status a failed"), "{exit}");

        // A retry finds the same start.
        let retry = command("one", 2, action, "a", 5);
        session.frame(0, ServerFrame::Command(retry.clone()));
        session.finished(0, &retry, done());
        assert_eq!(effects(&mut session).last(), Some(&exit));
    }
}

#[test]
fn hello_comes_first_and_lists_all_sessions() {
    let mut session = Controller::new(InitialState::default());
    session.connected(
        0,
        &[
            observed("a", ObservedState::Running),
            observed("b", ObservedState::Hibernated),
            observed("c", ObservedState::Exited(Exit::Code(0))),
            observed("d", ObservedState::Exited(Exit::Code(3))),
        ],
    );
    let Some(Effect::Send(frame)) = session.next_effect() else {
        panic!("nothing was sent");
    };
    let AgentFrame::Hello(hello) = *frame else {
        panic!("expected hello, got {frame:?}");
    };
    assert_eq!(hello.protocol, 3);
    let states: Vec<_> = hello
        .sessions
        .iter()
        .map(|s| (s.state, s.reason.as_str()))
        .collect();
    assert_eq!(
        states,
        [
            (SessionState::Running, ""),
            (SessionState::Hibernated, ""),
            (SessionState::Terminated, "exited with code 0"),
            (SessionState::Failed, "exited with code 3"),
        ]
    );
    session.frame(0, ServerFrame::Command(start("early", "a")));
    assert!(
        effects(&mut session).is_empty(),
        "no command may start before the welcome"
    );
}

#[test]
fn redelivered_command_executes_once() {
    let mut session = up();
    let one = start("one", "a");
    for _ in 0..2 {
        session.frame(0, ServerFrame::Command(one.clone()));
    }
    assert_eq!(effects(&mut session), ["ack one.1", "begin one.1", "ack one.1"]);
    session.finished(0, &one, done());
    assert_eq!(effects(&mut session), ["complete one.1 \"http://x\""]);
    session.frame(0, ServerFrame::Command(one));
    assert_eq!(
        effects(&mut session),
        ["complete one.1 \"http://x\""],
        "the recorded outcome is the answer"
    );
    session.frame(
        0,
        ServerFrame::Command(command("one", 2, "start_session", "a", 5)),
    );
    assert_eq!(
        effects(&mut session),
        ["ack one.2", "begin one.2"],
        "a retry is a new run"
    );
}

#[test]
fn outcome_recovered_after_a_crash_answers_redelivery() {
    // The executor found this outcome in the journal or in the runtime's sessions.
    let one = start("one", "a");
    let mut session = Controller::new(InitialState {
        outcomes: vec![(key(&one), done())],
        highest: FencingToken(5),
        ..InitialState::default()
    });
    connect(&mut session, 0);
    session.frame(0, ServerFrame::Command(one));
    assert_eq!(effects(&mut session), ["complete one.1 \"http://x\""]);
}

#[test]
fn commands_run_in_order_per_session_and_otherwise_in_parallel() {
    let mut session = up();
    let (a1, a2, b1) = (
        start("a1", "a"),
        command("a2", 1, "stop_session", "a", 5),
        start("b1", "b"),
    );
    for command in [&a1, &a2, &b1] {
        session.frame(0, ServerFrame::Command(command.clone()));
    }
    assert_eq!(
        effects(&mut session),
        ["ack a1.1", "begin a1.1", "ack a2.1", "ack b1.1", "begin b1.1"]
    );
    session.finished(0, &b1, done());
    assert_eq!(effects(&mut session).len(), 1, "a2 must wait for a1");
    session.finished(0, &a1, done());
    assert_eq!(
        effects(&mut session),
        ["complete a1.1 \"http://x\"", "begin a2.1"]
    );
}

#[test]
fn parallel_and_queued_commands_are_limited() {
    let mut session = up();
    let commands: Vec<_> = (0..MAX_PARALLEL + MAX_QUEUED + 5)
        .map(|n| start(&format!("c{n}"), &format!("s{n}")))
        .collect();
    for command in &commands {
        session.frame(0, ServerFrame::Command(command.clone()));
    }
    let words = effects(&mut session);
    let count = |what: &str| words.iter().filter(|word| word.starts_with(what)).count();
    assert_eq!(count("begin"), MAX_PARALLEL);
    assert_eq!(
        count("ack"),
        MAX_PARALLEL + MAX_QUEUED,
        "commands beyond the limit are not acknowledged"
    );
    session.finished(0, &commands[3], done());
    assert_eq!(
        effects(&mut session),
        [
            "complete c3.1 \"http://x\"".to_owned(),
            format!("begin c{MAX_PARALLEL}.1")
        ]
    );
}

#[test]
fn newer_token_rejects_older_and_queued_commands() {
    let mut session = up();
    session.frame(0, ServerFrame::Command(command("a1", 1, "start_session", "a", 5)));
    session.frame(0, ServerFrame::Command(command("a2", 1, "stop_session", "a", 5)));
    session.frame(0, ServerFrame::Command(command("b1", 1, "start_session", "b", 9)));
    effects(&mut session);
    session.frame(0, ServerFrame::Command(command("b2", 1, "start_session", "b", 8)));
    let refused = effects(&mut session);
    assert!(
        refused[0].starts_with("failed b2.1 false fencing token 8 is older than 9"),
        "{refused:?}"
    );
    session.finished(0, &command("a1", 1, "start_session", "a", 5), done());
    let words = effects(&mut session);
    assert!(
        words[1].starts_with("failed a2.1 false fencing token 5 is older than 9"),
        "{words:?}"
    );
    assert_eq!(words.len(), 2, "{words:?}");
}

#[test]
fn fence_of_an_earlier_process_applies() {
    let mut session = Controller::new(InitialState {
        highest: FencingToken(7),
        ..InitialState::default()
    });
    connect(&mut session, 0);
    session.frame(0, ServerFrame::Command(start("one", "a")));
    let words = effects(&mut session);
    assert!(words[0].starts_with("failed one.1 false"), "{words:?}");
    assert_eq!(words.len(), 1);
}

#[test]
fn disconnected_agent_starts_nothing_and_reports_later() {
    let mut session = up();
    let (a1, a2) = (start("a1", "a"), command("a2", 1, "stop_session", "a", 5));
    session.frame(0, ServerFrame::Command(a1.clone()));
    session.frame(0, ServerFrame::Command(a2.clone()));
    effects(&mut session);
    session.disconnected();
    session.finished(0, &a1, done());
    assert!(
        effects(&mut session).is_empty(),
        "a2 must not start, and nothing can be sent"
    );
    connect(&mut session, 10);
    session.frame(10, ServerFrame::Command(a1));
    session.frame(10, ServerFrame::Command(a2));
    assert_eq!(
        effects(&mut session),
        ["complete a1.1 \"http://x\"", "ack a2.1", "begin a2.1"]
    );
}

#[test]
fn heartbeats_are_on_time_while_commands_run_fault_15() {
    let mut session = up();
    session.frame(0, ServerFrame::Command(start("slow", "a")));
    effects(&mut session);
    for beat in 1..=5 {
        let now = beat * HEARTBEAT;
        assert_eq!(session.next_tick(), Some(now));
        session.tick(now);
        session.record_traffic(now);
        let Some(Effect::Send(frame)) = session.next_effect() else {
            panic!("no heartbeat at {now}");
        };
        assert!(matches!(*frame, AgentFrame::Heartbeat(_)));
        assert_eq!(session.next_effect(), Some(Effect::Ping));
    }
}

#[test]
fn silent_node_or_missing_welcome_causes_a_reconnect() {
    let mut session = up();
    session.tick(HEARTBEAT);
    session.tick(2 * HEARTBEAT);
    effects(&mut session);
    session.tick(HEARTBEAT * 5 / 2);
    assert_eq!(effects(&mut session), ["reconnect: received nothing for 2500 ms"]);

    session.connected(10_000, &[]);
    effects(&mut session);
    let at = session.next_tick().unwrap();
    session.tick(at);
    assert_eq!(
        effects(&mut session),
        ["reconnect: timed out waiting for welcome"]
    );
    assert_eq!(session.next_tick(), None);
}

#[test]
fn older_base_is_rejected_and_newer_base_is_saved_first() {
    let mut session = Controller::new(InitialState {
        membership: Some(cluster(8)),
        ..InitialState::default()
    });
    session.connected(0, &[]);
    session.frame(0, welcome(&cluster(7)));
    let words = effects(&mut session);
    assert!(
        words[1].starts_with("reconnect: node 1 has revision base 7, but the current cluster has 8"),
        "{words:?}"
    );
    assert!(!session.is_up());

    session.connected(0, &[]);
    session.frame(0, welcome(&cluster(9)));
    session.frame(0, ServerFrame::Command(start("one", "a")));
    assert_eq!(
        effects(&mut session),
        ["hello 0", "remember 9", "ack one.1", "begin one.1"]
    );
}

#[test]
fn commands_of_another_cluster_are_rejected() {
    let mut session = Controller::new(InitialState {
        membership: Some(ClusterIdentity {
            cluster_id: ClusterId::new("ours").unwrap(),
            base: 0,
            origin: None,
        }),
        ..InitialState::default()
    });
    session.connected(0, &[observed("a", ObservedState::Running)]);
    session.frame(0, welcome(&cluster(0)));
    session.frame(
        0,
        ServerFrame::Command(command("orphan", 1, "stop_session", "a", 5)),
    );
    let words = effects(&mut session);
    assert!(
        words[1].starts_with("end: these servers are of cluster c-1"),
        "{words:?}"
    );
    assert_eq!(words.len(), 2, "{words:?}");
}

/// An agent follows a cluster that was restored from its own, but never returns to the old one.
#[test]
fn agent_follows_a_restored_cluster_and_rejects_the_old_one() {
    let named = |name: &str| ClusterId::new(name).unwrap();
    let old = ClusterIdentity {
        cluster_id: named("old"),
        base: 5,
        origin: Some(named("first")),
    };
    let restored = |base| match welcome(&cluster(base)) {
        ServerFrame::Welcome(welcome) => ServerFrame::Welcome(Welcome {
            former_cluster_ids: vec![named("old"), named("first")],
            ..welcome
        }),
        other => other,
    };
    let known = || InitialState {
        membership: Some(old.clone()),
        ..InitialState::default()
    };
    let mut session = Controller::new(known());
    session.connected(0, &[]);
    session.frame(0, restored(9));
    assert_eq!(session.next_effect().map(|_| ()), Some(()), "hello");
    let followed = ClusterIdentity {
        origin: Some(named("first")),
        ..cluster(9)
    };
    assert_eq!(session.next_effect(), Some(Effect::SaveCluster(followed.clone())));
    assert!(session.is_up());

    let answer_of = |name: &str, base, former: &[&str]| {
        let mut session = Controller::new(InitialState {
            membership: Some(followed.clone()),
            ..InitialState::default()
        });
        session.connected(0, &[]);
        let ServerFrame::Welcome(offered) = welcome(&cluster(base)) else {
            unreachable!("it is a welcome");
        };
        let offered = Welcome {
            cluster_id: named(name),
            former_cluster_ids: former.iter().copied().map(named).collect(),
            ..offered
        };
        session.frame(0, ServerFrame::Welcome(offered));
        (session.is_up(), effects(&mut session).swap_remove(1))
    };
    // A cluster from an older backup does not know the current one. The agent exited, and its programs ran on unmanaged.
    assert!(answer_of("sibling", 10, &["first"]).0);
    for (name, base, former) in [
        ("old", 5, &["first"][..]),
        ("first", 0, &[]),
        ("twin", 9, &["first"]),
    ] {
        let (is_up, effect) = answer_of(name, base, former);
        assert!(!is_up && effect.starts_with("reconnect"), "{name}: {effect}");
    }
    let (_, effect) = answer_of("foreign", 10, &["other"]);
    assert!(
        effect.starts_with("end: these servers are of cluster"),
        "{effect}"
    );
}

#[test]
fn superseded_session_ends() {
    let mut session = up();
    session.frame(
        0,
        ServerFrame::Superseded(Reason {
            reason: "epoch 9 on node 2".to_owned(),
        }),
    );
    let expected = Fatal::Superseded {
        reason: "epoch 9 on node 2".to_owned(),
    };
    assert_eq!(session.next_effect(), Some(Effect::Exit(expected)));
}

#[test]
fn exits_while_disconnected_are_reported_later() {
    let name = |text: &str| SessionName::new(text).unwrap();
    let mut session = up();
    session.exited(0, &name("a"), StartId::new(1, 1), Exit::Code(0), None);
    assert_eq!(effects(&mut session), ["status a terminated exited with code 0"]);
    session.disconnected();
    session.exited(5, &name("b"), StartId::new(1, 1), Exit::Signal(9), None);
    assert!(effects(&mut session).is_empty());
    session.connected(9, &[]);
    session.frame(9, welcome(&cluster(0)));
    let words = effects(&mut session);
    assert!(
        words.contains(&"status b failed ended by signal 9".to_owned()),
        "{words:?}"
    );
}

#[test]
fn remains_of_exited_session_are_removed_unless_restarted() {
    let name = |text: &str| SessionName::new(text).unwrap();
    let mut session = up();
    session.exited(0, &name("a"), StartId::new(1, 1), Exit::Code(0), None);
    session.exited(0, &name("b"), StartId::new(1, 1), Exit::Code(0), None);
    let mut again = start("again", "b");
    again.payload["startId"] = json!("1-2");
    session.frame(0, ServerFrame::Command(again.clone()));
    session.finished(0, &again, done());
    effects(&mut session);
    // The exit of the replaced start may arrive late.
    session.exited(0, &name("b"), StartId::new(1, 1), Exit::Code(0), None);
    let mut now = 0;
    while now < EXITED_SESSION_RETENTION {
        assert!(effects(&mut session).is_empty(), "removed after {now} ms");
        now += HEARTBEAT;
        session.record_traffic(now);
        session.tick(now);
    }
    assert_eq!(effects(&mut session), ["remove a"]);
}

#[test]
fn commands_wait_for_the_halt_of_an_unhealthy_session() {
    let name = SessionName::new("a").unwrap();
    let mut session = up();
    let halted = session
        .begin_halt(
            0,
            name.clone(),
            StartId::new(1, 1),
            Exit::Unhealthy,
            "slow".to_owned(),
        )
        .unwrap();
    session.frame(0, ServerFrame::Command(start("one", "a")));
    assert_eq!(effects(&mut session), ["ack one.1"]);
    session.exited(0, &name, StartId::new(1, 1), Exit::Code(0), None);
    session.halt_finished(0, &halted);
    let expected = ["status a failed failed its health check: slow", "begin one.1"];
    assert_eq!(effects(&mut session), expected);
}

#[test]
fn oldest_outcomes_are_forgotten_first() {
    let outcomes = (0..=MAX_REMEMBERED)
        .map(|n| (key(&start(&format!("c{n}"), "a")), done()))
        .collect();
    let mut session = Controller::new(InitialState {
        outcomes,
        ..InitialState::default()
    });
    assert_eq!(effects(&mut session), ["forget c0"]);
}

/// F2: after a lost connection, the program of an ended session may still run in the home of the next one.
#[test]
fn start_waits_for_the_session_that_uses_its_home() {
    let mut session = up();
    let [mut old, mut new] = [start("old", "a"), start("new", "b")];
    (old.payload["homeId"], new.payload["homeId"]) = (json!(7), json!(7));
    session.frame(0, ServerFrame::Command(old.clone()));
    session.finished(0, &old, done());
    effects(&mut session);
    let executes =
        |session: &mut Controller| effects(session).iter().any(|word| word.starts_with("begin new"));
    session.frame(0, ServerFrame::Command(new));
    assert!(!executes(&mut session));
    session.exited(
        0,
        &SessionName::new("a").unwrap(),
        StartId::new(1, 1),
        Exit::Code(0),
        None,
    );
    assert!(executes(&mut session));
}
