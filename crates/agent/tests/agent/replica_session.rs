//! Tests the session state machine of a replica: campaign, takeover, leadership and its loss. Frames and
//! times are passed directly, without network or clock.

mod random_walk;

use std::collections::BTreeMap;

use regent_agent::control::{Candidacy, Controller, Effect, InitialState, key_of};
use regent_agent::execute::journal::Outcome;
use regent_client::guard::validity_ms;
use regent_runtime::{Exit, Observed, ObservedState};
use regent_types::frame::{
    AgentFrame, CommandFrame, LeaseGrantedFrame, LeaseLostFrame, LeaseObservedFrame, LeaseRefusedFrame,
    LeaseRenewedFrame, ReleaseOnDisconnect, ServerFrame, Welcome,
};
use regent_types::{
    AgentId, ClusterId, Code, CommandId, Epoch, FencingToken, LeaseName, NodeId, ReplicaName, SessionName,
    StartId,
};
use serde_json::json;

const HEARTBEAT: u64 = 10_000;
const TTL: u64 = 1_000;
const INTERVAL: u64 = TTL / 5;

fn lease() -> LeaseName {
    LeaseName::of_agent(&AgentId::new("dev").unwrap())
}

fn name(text: &str) -> SessionName {
    SessionName::new(text).unwrap()
}

fn welcome(token: Option<u64>) -> ServerFrame {
    ServerFrame::Welcome(Welcome {
        cluster_id: ClusterId::new("c-1").unwrap(),
        base: 0,
        epoch: Epoch(5),
        token: token.map(FencingToken),
        heartbeat_ms: HEARTBEAT,
        stale_ms: 3 * HEARTBEAT,
        protocol: 3,
        node: NodeId(1),
        features: Vec::new(),
        key: regent_types::save::ConnectionKey::default(),
        former_cluster_ids: Vec::new(),
    })
}

fn granted(token: u64) -> ServerFrame {
    ServerFrame::LeaseGranted(LeaseGrantedFrame {
        name: lease(),
        token: FencingToken(token),
        ttl_ms: TTL,
    })
}

fn renewed(token: u64, seq: u64) -> ServerFrame {
    ServerFrame::LeaseRenewed(LeaseRenewedFrame {
        name: lease(),
        token: FencingToken(token),
        ttl_ms: TTL,
        seq,
    })
}

fn observed(token: u64) -> ServerFrame {
    ServerFrame::LeaseObserved(LeaseObservedFrame {
        name: lease(),
        holder: "r2".to_owned(),
        token: FencingToken(token),
    })
}

fn lost() -> ServerFrame {
    ServerFrame::LeaseLost(LeaseLostFrame {
        token: None,
        name: lease(),
        reason: "expired".to_owned(),
    })
}

fn refused(code: Code) -> ServerFrame {
    ServerFrame::LeaseRefused(LeaseRefusedFrame {
        name: lease(),
        code,
        detail: "another runtime".to_owned(),
    })
}

fn command(id: &str, action: &str, session: &str, token: u64) -> CommandFrame {
    CommandFrame {
        command_id: CommandId::new(id).unwrap(),
        run: 1,
        action: action.to_owned(),
        payload: json!({ "sessionId": session, "startId": "1-1", "generation": 1 }),
        token: FencingToken(token),
        attempt: 1,
        deadline: None,
        sender: None,
        stop: None,
    }
}

fn start(id: &str, session: &str, token: u64) -> CommandFrame {
    command(id, "start_session", session, token)
}

fn done() -> Outcome {
    Outcome::Completed { result: json!(null) }
}

fn failed() -> Outcome {
    Outcome::Failed {
        error: "fenced".to_owned(),
        retryable: false,
        is_home_missing: false,
    }
}

fn here(session: &str, state: ObservedState) -> Observed {
    Observed {
        session: name(session),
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

fn tokens<'a>(tokens: impl Iterator<Item = &'a FencingToken>) -> String {
    tokens.map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn describe(effect: Effect) -> Option<String> {
    Some(match effect {
        Effect::Send(frame) => match *frame {
            AgentFrame::Heartbeat(_) => return None,
            AgentFrame::Hello(hello) => {
                assert_eq!(hello.replica.unwrap().as_str(), "r1");
                let offered = tokens(hello.leases.iter().map(|lease| &lease.token));
                format!("hello {} [{offered}]", hello.sessions.len())
            }
            AgentFrame::LeaseCampaign(c) => {
                assert_eq!((c.name, c.ttl_ms), (lease(), TTL));
                let token = c
                    .token
                    .map_or(String::new(), |token| format!(" resuming {token}"));
                format!("campaign{token}")
            }
            AgentFrame::LeaseKeepalive(k) => format!("keepalive {} #{}", k.token, k.seq),
            AgentFrame::LeaseRelease(r) => format!("release {}", r.token),
            AgentFrame::Ack(ack) => format!("ack {}", ack.command_id),
            AgentFrame::Complete(c) => format!("complete {}", c.command_id),
            AgentFrame::Failed(f) => format!("failed {} {} {}", f.command_id, f.retryable, f.error),
            AgentFrame::Status(s) => format!("status {} {}", s.session_id, s.state.as_str()),
            other => format!("{other:?}"),
        },
        Effect::Ping | Effect::SaveCluster(_) | Effect::ListHomes => return None,
        Effect::Execute(command) => format!("begin {} {}", command.command_id, command.token),
        Effect::TakeOver(token) => format!("take over {token}"),
        Effect::Forget(key) => format!("forget {}", key.command),
        Effect::Remove(session) => format!("remove {}", session.session),
        Effect::OpenStream(request) => format!("open {} of {}", request.target, request.session_id),
        Effect::Reconnect(reason) => format!("reconnect: {reason}"),
        Effect::Exit(fatal) => format!("end: {fatal}"),
    })
}

/// Session under test. Its methods return the effects as short texts, without heartbeats.
struct Replica(Controller);

impl Replica {
    fn with_highest_token(highest: u64) -> Self {
        Self(Controller::new(InitialState {
            replica: Some(Candidacy {
                replica: ReplicaName::new("r1").unwrap(),
                lease: lease(),
                ttl_ms: TTL,
                release_on_disconnect: None,
            }),
            highest: FencingToken(highest),
            ..InitialState::default()
        }))
    }

    /// Returns a replica that is connected and queued as a candidate.
    fn standing_by() -> Self {
        let mut replica = Self::with_highest_token(0);
        assert_eq!(replica.connect(0, None), ["hello 0 []", "campaign"]);
        assert!(replica.receive(0, observed(3)).is_empty());
        replica
    }

    /// Returns a replica that leads under this token, with a guard that counts from `now`.
    fn leading(now: u64, token: u64) -> Self {
        let mut replica = Self::standing_by();
        replica.promote(now, token);
        replica
    }

    fn promote(&mut self, now: u64, token: u64) {
        assert_eq!(
            self.receive(now, granted(token)),
            [format!("keepalive {token} #1")]
        );
        assert_eq!(
            self.receive(now, renewed(token, 1)),
            [format!("take over {token}")]
        );
        assert_eq!(self.took_over(now, token, &[]), [format!("hello 0 [{token}]")]);
        assert_eq!(
            self.receive(now, welcome(Some(token))),
            [format!("keepalive {token} #2")]
        );
    }

    fn effects(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.0.next_effect())
            .filter_map(describe)
            .collect()
    }

    fn receive(&mut self, now: u64, frame: ServerFrame) -> Vec<String> {
        self.0.frame(now, frame);
        self.effects()
    }

    fn receive_command(&mut self, now: u64, command: &CommandFrame) -> Vec<String> {
        self.receive(now, ServerFrame::Command(command.clone()))
    }

    fn connect(&mut self, now: u64, token: Option<u64>) -> Vec<String> {
        self.0.connected(now, &[]);
        self.0.frame(now, welcome(token));
        self.effects()
    }

    fn took_over(&mut self, now: u64, token: u64, found: &[Observed]) -> Vec<String> {
        self.0.taken_over(now, FencingToken(token), found, Vec::new());
        self.effects()
    }

    fn finished(&mut self, now: u64, command: &CommandFrame, outcome: Outcome) -> Vec<String> {
        self.0.finished(now, command, outcome);
        self.effects()
    }

    fn tick(&mut self, now: u64) -> Vec<String> {
        self.0.record_traffic(now);
        self.0.tick(now);
        self.effects()
    }
}

#[test]
fn standby_stays_connected_and_executes_nothing() {
    let mut replica = Replica::with_highest_token(0);
    replica.0.connected(0, &[here("a", ObservedState::Running)]);
    replica.0.frame(0, welcome(None));
    assert_eq!(replica.effects(), ["hello 1 []", "campaign"]);
    assert!(replica.receive(0, observed(3)).is_empty());
    assert!(replica.receive_command(0, &start("one", "b", 5)).is_empty());
    replica
        .0
        .exited(0, &name("a"), StartId::new(1, 1), Exit::Code(0), None);
    assert!(replica.effects().is_empty(), "the leader reports this exit");
    replica.0.record_traffic(HEARTBEAT);
    replica.0.tick(HEARTBEAT);
    let Some(Effect::Send(frame)) = replica.0.next_effect() else {
        panic!("no heartbeat");
    };
    assert!(matches!(*frame, AgentFrame::Heartbeat(_)));
    assert!(!replica.0.leads() && replica.0.lease_validity().is_none());
}

#[test]
fn campaign_contains_the_configured_release_option() {
    let wish = Some(ReleaseOnDisconnect { grace_ms: 500 });
    let mut session = Controller::new(InitialState {
        replica: Some(Candidacy {
            replica: ReplicaName::new("r1").unwrap(),
            lease: lease(),
            ttl_ms: TTL,
            release_on_disconnect: wish,
        }),
        ..InitialState::default()
    });
    session.connected(0, &[]);
    session.frame(0, welcome(None));
    let campaign = std::iter::from_fn(|| session.next_effect()).find_map(|effect| match effect {
        Effect::Send(frame) => match *frame {
            AgentFrame::LeaseCampaign(campaign) => Some(campaign),
            _ => None,
        },
        _ => None,
    });
    assert_eq!(campaign.unwrap().release_on_disconnect, wish);
}

#[test]
fn replica_acts_only_after_keepalive_takeover_and_welcome() {
    let mut replica = Replica::standing_by();
    let one = start("one", "a", 9);
    assert_eq!(replica.receive(10, granted(9)), ["keepalive 9 #1"]);
    assert!(replica.receive_command(10, &one).is_empty());
    assert_eq!(replica.receive(20, renewed(9, 1)), ["take over 9"]);
    assert!(replica.receive_command(20, &one).is_empty());
    assert!(
        replica.0.lease_validity().is_none(),
        "the fence is not raised yet"
    );
    assert_eq!(
        replica.took_over(30, 9, &[here("a", ObservedState::Running)]),
        ["hello 1 [9]"]
    );
    assert!(replica.receive_command(30, &one).is_empty());
    assert_eq!(replica.receive(40, welcome(Some(9))), ["keepalive 9 #2"]);
    assert_eq!(replica.receive_command(40, &one), ["ack one", "begin one 9"]);
    assert_eq!(
        replica.0.lease_validity(),
        Some((FencingToken(9), 10 + validity_ms(TTL)))
    );
    assert!(
        replica.receive(40, welcome(Some(9))).is_empty(),
        "a welcome without a preceding hello is ignored"
    );
}

#[test]
fn outcomes_of_the_previous_leader_answer_redeliveries() {
    let mut replica = Replica::standing_by();
    let one = start("one", "a", 9);
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    replica
        .0
        .taken_over(0, FencingToken(9), &[], vec![(key_of(&one), done())]);
    replica.receive(0, welcome(Some(9)));
    assert_eq!(replica.receive_command(0, &one), ["complete one"]);
}

#[test]
fn late_keepalive_acknowledgement_does_not_allow_a_takeover() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    assert_eq!(replica.tick(INTERVAL), ["keepalive 9 #2"]);
    assert_eq!(
        replica.receive(validity_ms(TTL), renewed(9, 1)),
        ["keepalive 9 #3"],
        "the guard counts from the time of sending"
    );
    assert_eq!(replica.receive(validity_ms(TTL), renewed(9, 2)), ["take over 9"]);
}

#[test]
fn keepalives_are_sent_every_fifth_of_the_ttl() {
    let mut replica = Replica::leading(0, 9);
    for n in 1..20 {
        let at = n * INTERVAL;
        assert_eq!(replica.0.next_tick(), Some(at));
        assert_eq!(replica.tick(at), [format!("keepalive 9 #{}", n + 2)]);
        assert!(replica.receive(at, renewed(9, n + 2)).is_empty());
    }
}

#[test]
fn outdated_duplicate_and_foreign_lease_frames_are_ignored() {
    let mut replica = Replica::leading(0, 9);
    let before = replica.0.lease_validity();
    let other = ServerFrame::LeaseLost(LeaseLostFrame {
        token: None,
        name: LeaseName::new("job").unwrap(),
        reason: String::new(),
    });
    for frame in [
        granted(9),
        granted(8),
        renewed(9, 1),
        renewed(9, 77),
        renewed(8, 2),
        observed(9),
        observed(8),
        refused(Code::Busy),
        refused(Code::LeaseLost),
        other,
        welcome(None),
    ] {
        assert!(replica.receive(50, frame.clone()).is_empty(), "{frame:?}");
        assert!(replica.0.leads(), "{frame:?}");
    }
    assert_eq!(replica.0.lease_validity(), before);
}

#[test]
fn grant_older_than_the_highest_token_is_released() {
    let mut replica = Replica::with_highest_token(20);
    replica.connect(0, None);
    assert_eq!(
        replica.receive(0, granted(9)),
        ["release 9"],
        "the node that granted it lags behind"
    );
    let again = replica.0.next_tick().unwrap();
    assert_eq!(replica.tick(again), ["campaign"]);
    assert_eq!(replica.receive(again, granted(21)), ["keepalive 21 #1"]);
}

/// An earlier process of this replica may only be suspended. If both acted under the same token, the fence
/// could not stop either.
#[test]
fn token_of_an_earlier_process_is_neither_used_nor_released() {
    let mut replica = Replica::with_highest_token(20);
    replica.connect(0, None);
    assert!(replica.receive(0, granted(20)).is_empty());
    let again = replica.0.next_tick().unwrap();
    assert_eq!(replica.tick(again), ["campaign"]);
    replica.promote(again, 21);
}

#[test]
fn promotion_lost_before_the_second_welcome_is_dropped() {
    // The lease is lost during the takeover.
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    assert_eq!(replica.receive(0, lost()), ["campaign"]);
    assert!(
        replica.took_over(0, 9, &[]).is_empty(),
        "no hello may contain the token"
    );

    // The lease is lost after `hello`. The campaign must wait for `welcome`, which restarts the session on
    // the connection.
    for answer in [Some(9), None, Some(12)] {
        let mut replica = Replica::standing_by();
        replica.receive(0, granted(9));
        replica.receive(0, renewed(9, 1));
        replica.took_over(0, 9, &[]);
        assert!(replica.receive(0, lost()).is_empty());
        assert_eq!(replica.receive(0, welcome(answer)), ["campaign"]);
        assert!(!replica.0.leads());
    }

    // `welcome` does not confirm the token.
    for answer in [None, Some(12)] {
        let mut replica = Replica::standing_by();
        replica.receive(0, granted(9));
        replica.receive(0, renewed(9, 1));
        replica.took_over(0, 9, &[]);
        assert_eq!(replica.receive(0, welcome(answer)), ["campaign"]);
        assert!(replica.receive_command(0, &start("one", "a", 9)).is_empty());
    }
}

#[test]
fn new_grant_during_hello_is_taken_over_after_welcome() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    replica.took_over(0, 9, &[]);
    assert_eq!(replica.receive(0, granted(12)), ["keepalive 12 #1"]);
    assert!(replica.receive(0, renewed(12, 1)).is_empty());
    assert_eq!(
        replica.receive(0, welcome(Some(9))),
        ["take over 12"],
        "the welcome answers the hello with the previous token"
    );
    assert_eq!(replica.took_over(0, 12, &[]), ["hello 0 [12]"]);
    replica.receive(0, welcome(Some(12)));
    assert!(replica.0.leads());
}

#[test]
fn unanswered_hello_after_takeover_reconnects_and_keeps_token() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    replica.took_over(0, 9, &[]);
    let mut now = 0;
    let effects = loop {
        now += INTERVAL;
        let effects = replica.tick(now);
        if !effects.iter().all(|word| word.starts_with("keepalive")) {
            break effects;
        }
        assert!(now < 60_000);
    };
    assert_eq!(
        effects,
        ["reconnect: timed out waiting for welcome after the takeover"]
    );
    assert_eq!(replica.connect(now, Some(9))[0], "hello 0 [9]");
    assert!(replica.0.leads());
}

#[test]
fn reconnecting_leader_keeps_leading() {
    let mut replica = Replica::leading(0, 9);
    let (one, two) = (start("one", "a", 9), command("two", "stop_session", "a", 9));
    replica.receive_command(0, &one);
    replica.receive_command(0, &two);
    replica.0.disconnected();
    assert!(
        replica.finished(50, &one, done()).is_empty(),
        "no command starts without a connection"
    );
    assert_eq!(
        replica.0.lease_validity(),
        Some((FencingToken(9), validity_ms(TTL)))
    );
    assert_eq!(
        replica.connect(300, Some(9)),
        ["hello 0 [9]", "keepalive 9 #3"],
        "keepalives continue immediately after the welcome"
    );
    assert_eq!(replica.receive_command(300, &one), ["complete one"]);
    assert_eq!(replica.receive_command(300, &two), ["ack two", "begin two 9"]);
}

#[test]
fn leader_that_reconnects_too_late_becomes_standby() {
    for answer in [None, Some(12)] {
        let mut replica = Replica::leading(0, 9);
        let one = start("one", "a", 9);
        replica.receive_command(0, &one);
        replica.0.disconnected();
        assert_eq!(replica.connect(5_000, answer), ["hello 0 [9]", "campaign"]);
        assert!(replica.0.lease_validity().is_none());
        assert!(replica.finished(5_000, &one, done()).is_empty());
        replica.0.disconnected();
        assert_eq!(replica.connect(5_000, None), ["hello 0 []", "campaign"]);
    }
}

/// The answer to a keepalive of an earlier grant may arrive after the next grant.
#[test]
fn loss_of_an_earlier_token_keeps_the_newer_grant() {
    let mut replica = Replica::leading(0, 9);
    for (token, ends) in [(8, false), (9, true)] {
        let loss = ServerFrame::LeaseLost(LeaseLostFrame {
            token: Some(FencingToken(token)),
            name: lease(),
            reason: "expired".to_owned(),
        });
        replica.receive(0, loss);
        assert_eq!(replica.0.lease_validity().is_none(), ends, "token {token}");
    }
}

#[test]
fn lease_loss_before_the_welcome_is_handled() {
    let mut replica = Replica::leading(0, 9);
    replica.0.disconnected();
    replica.0.connected(10, &[]);
    assert_eq!(replica.effects(), ["hello 0 [9]"]);
    assert!(replica.receive(10, lost()).is_empty());
    assert!(replica.0.lease_validity().is_none());
    assert_eq!(replica.receive(20, welcome(Some(9))), ["campaign"]);
}

#[test]
fn unfinished_takeover_is_repeated_after_a_reconnect() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    replica.0.disconnected();
    assert!(
        replica.took_over(10, 9, &[]).is_empty(),
        "the next hello may contain an older list"
    );
    assert_eq!(replica.connect(20, None), ["hello 0 []", "campaign resuming 9"]);
    assert!(
        replica.tick(2 * INTERVAL).is_empty(),
        "the resumed token is not confirmed yet"
    );
    assert_eq!(replica.receive(500, granted(9)), ["keepalive 9 #2"]);
    assert_eq!(replica.receive(510, renewed(9, 2)), ["take over 9"]);

    // A permanent rejection drops the token. After a temporary one, the replica tries to resume it again.
    for (code, expected) in [
        (Code::LeaseLost, "campaign"),
        (Code::NoQuorum, "campaign resuming 9"),
    ] {
        let mut replica = Replica::standing_by();
        replica.receive(0, granted(9));
        replica.0.disconnected();
        replica.connect(0, None);
        assert!(replica.receive(0, refused(code)).is_empty());
        let again = replica.0.next_tick().unwrap();
        assert_eq!(replica.tick(again), [expected]);
    }
}

#[test]
fn running_command_finishes_unreported_after_lease_loss() {
    let mut replica = Replica::leading(0, 9);
    let (one, two) = (start("one", "a", 9), command("two", "stop_session", "a", 9));
    replica.receive_command(0, &one);
    replica.receive_command(0, &two);
    assert_eq!(replica.receive(0, lost()), ["campaign"]);
    assert!(replica.0.lease_validity().is_none());
    assert!(
        replica.finished(0, &one, done()).is_empty(),
        "the outcome is not reported and command two does not start"
    );
    replica.promote(100, 12);
    let (one, two) = (start("one", "a", 12), command("two", "stop_session", "a", 12));
    assert_eq!(
        replica.receive_command(100, &one),
        ["complete one"],
        "the recorded outcome is the answer"
    );
    assert_eq!(replica.receive_command(100, &two), ["ack two", "begin two 12"]);
}

#[test]
fn outcome_of_an_old_leadership_answers_the_next_one() {
    for (outcome, expected) in [
        (done(), vec!["complete one", "begin two 12"]),
        // The failure may have been caused by the newer leadership, so the command runs again.
        (failed(), vec!["begin one 12"]),
    ] {
        let mut replica = Replica::leading(0, 9);
        let one = start("one", "a", 9);
        replica.receive_command(0, &one);
        replica.receive(0, lost());
        replica.promote(100, 12);
        assert_eq!(replica.receive_command(100, &start("one", "a", 12)), ["ack one"]);
        assert_eq!(
            replica.receive_command(100, &command("two", "stop_session", "a", 12)),
            ["ack two"]
        );
        assert_eq!(replica.finished(100, &one, outcome), expected);
    }
}

#[test]
fn failure_under_an_ended_leadership_is_not_remembered() {
    let mut replica = Replica::leading(0, 9);
    let one = start("one", "a", 9);
    replica.receive_command(0, &one);
    replica.receive(0, lost());
    assert!(replica.finished(0, &one, failed()).is_empty());
    replica.promote(100, 12);
    assert_eq!(
        replica.receive_command(100, &start("one", "a", 12)),
        ["ack one", "begin one 12"]
    );
}

#[test]
fn resumed_replica_waits_until_its_token_is_confirmed() {
    let mut replica = Replica::leading(0, 9);
    let (one, two) = (start("one", "a", 9), command("two", "stop_session", "a", 9));
    replica.receive_command(0, &one);
    replica.receive_command(0, &two);
    let woken = 60_000;
    assert!(replica.finished(woken, &one, done()).is_empty());
    replica
        .0
        .exited(woken, &name("b"), StartId::new(1, 1), Exit::Code(0), None);
    assert!(replica.effects().is_empty());
    assert_eq!(
        replica.receive_command(woken, &start("three", "c", 9)),
        ["ack three"]
    );
    assert_eq!(replica.tick(woken), ["keepalive 9 #3"]);
    assert!(
        replica.receive(woken, renewed(9, 2)).is_empty(),
        "this keepalive was sent before the suspend"
    );

    // The lease is still held: everything continues.
    let mut won = replica;
    assert_eq!(
        won.receive(woken, renewed(9, 3)),
        [
            "complete one",
            "status b terminated",
            "begin two 9",
            "begin three 9"
        ]
    );

    // The lease was lost: nothing continues.
    let mut replica = Replica::leading(0, 9);
    replica.receive_command(0, &one);
    replica.receive_command(0, &two);
    replica.tick(woken);
    replica.finished(woken, &one, done());
    replica
        .0
        .exited(woken, &name("b"), StartId::new(1, 1), Exit::Code(0), None);
    replica.effects();
    assert_eq!(replica.receive(woken, lost()), ["campaign"]);
    assert!(
        replica.receive(woken, renewed(9, 3)).is_empty(),
        "a late acknowledgement must not restore the lease"
    );
    assert!(!replica.0.leads());
    // `promote` panics on any other effect: deferred reports and exits of the old leadership must not be
    // sent.
    replica.promote(woken, 12);
}

/// Keepalive numbers restart at 1 with each token.
#[test]
fn renewal_of_the_previous_token_does_not_count_for_the_new() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, lost());
    assert_eq!(replica.receive(0, granted(12)), ["keepalive 12 #1"]);
    assert!(replica.receive(0, renewed(9, 1)).is_empty());
    assert_eq!(replica.receive(0, renewed(12, 1)), ["take over 12"]);
}

#[test]
fn replica_keeps_its_token_when_leaving_a_silent_node() {
    let mut replica = Replica::leading(0, 9);
    replica.0.tick(60_000);
    assert_eq!(replica.effects(), ["reconnect: received nothing for 60000 ms"]);
    assert_eq!(
        replica.connect(60_100, Some(9)),
        ["hello 0 [9]", "keepalive 9 #3"]
    );
    let one = start("one", "a", 9);
    assert_eq!(
        replica.receive_command(60_100, &one),
        ["ack one"],
        "the guard is not valid yet"
    );
    assert_eq!(replica.receive(60_110, renewed(9, 3)), ["begin one 9"]);
}

#[test]
fn commands_with_another_token_are_rejected() {
    let mut replica = Replica::leading(0, 9);
    let effects = replica.receive_command(0, &start("old", "a", 8));
    assert!(
        effects[0].starts_with("failed old false fencing token 8 is older than 9"),
        "{effects:?}"
    );
    let effects = replica.receive_command(0, &start("new", "a", 10));
    assert!(
        effects[0].starts_with("failed new true fencing token 10 is newer than 9"),
        "{effects:?}"
    );
    assert_eq!(
        replica.receive_command(0, &start("own", "a", 9)),
        ["ack own", "begin own 9"],
        "the rejected commands must not raise the fence"
    );
}

#[test]
fn exiting_leader_finishes_its_command_then_releases() {
    let mut replica = Replica::leading(0, 9);
    let (one, two) = (start("one", "a", 9), command("two", "stop_session", "a", 9));
    replica.receive_command(0, &one);
    replica.receive_command(0, &two);
    replica.0.prepare_shutdown();
    assert!(!replica.0.is_idle());
    assert!(replica.receive_command(0, &start("three", "b", 9)).is_empty());
    assert_eq!(
        replica.tick(INTERVAL),
        ["keepalive 9 #3"],
        "the replica leads until its command has finished"
    );
    assert_eq!(
        replica.finished(INTERVAL, &one, done()),
        ["complete one"],
        "the outcome is reported, and command two does not start"
    );
    assert!(replica.0.is_idle());
    replica.0.release(INTERVAL);
    assert_eq!(replica.effects(), ["release 9"]);
    assert!(replica.0.lease_validity().is_none());

    let mut standby = Replica::standing_by();
    standby.0.prepare_shutdown();
    assert!(standby.0.is_idle());
    assert_eq!(
        standby.receive(0, granted(9)),
        ["release 9"],
        "an exiting replica does not take the lease"
    );
    standby.0.release(0);
    assert!(standby.effects().is_empty());
}

#[test]
fn rejected_or_unanswered_campaign_is_repeated_after_a_delay() {
    let mut replica = Replica::standing_by();
    let mut now = 0;
    for _ in 0..20 {
        assert!(replica.receive(now, refused(Code::WrongState)).is_empty());
        let next = replica.0.next_tick().unwrap();
        assert!(next <= now + 10_000, "the delay is limited");
        now = next;
        while !replica.tick(now).contains(&"campaign".to_owned()) {
            now = replica.0.next_tick().unwrap();
        }
    }
    let unanswered = now;
    while !replica.tick(now).contains(&"campaign".to_owned()) {
        now = replica.0.next_tick().unwrap();
    }
    assert_eq!(now, unanswered + 10_000);
    assert!(replica.receive(now, observed(3)).is_empty());
    while now < unanswered + 40_000 {
        now = replica.0.next_tick().unwrap();
        assert!(
            replica.tick(now).is_empty(),
            "a queued candidate does not campaign again"
        );
    }
}

#[test]
fn failed_takeover_releases_the_lease() {
    let mut replica = Replica::standing_by();
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    replica
        .0
        .takeover_failed(0, FencingToken(9), "the fence file is damaged");
    assert_eq!(replica.effects(), ["release 9"]);
    let again = replica.0.next_tick().unwrap();
    assert_eq!(replica.tick(again), ["campaign"]);
}

#[test]
fn exits_during_a_takeover_are_listed_or_reported() {
    let mut replica = Replica::standing_by();
    replica
        .0
        .exited(0, &name("before"), StartId::new(1, 1), Exit::Code(0), None);
    replica.receive(0, granted(9));
    replica.receive(0, renewed(9, 1));
    // The list that is being created contains this session as running, and another one as exited.
    replica
        .0
        .exited(0, &name("after"), StartId::new(1, 1), Exit::Code(3), None);
    let found = [
        here("after", ObservedState::Running),
        here("listed", ObservedState::Exited(Exit::Code(0))),
    ];
    assert_eq!(replica.took_over(0, 9, &found), ["hello 2 [9]"]);
    replica
        .0
        .exited(0, &name("later"), StartId::new(1, 1), Exit::Code(0), None);
    assert!(
        replica.effects().is_empty(),
        "exits are reported only while leading"
    );
    assert_eq!(
        replica.receive(0, welcome(Some(9))),
        ["keepalive 9 #2", "status after failed", "status later terminated"]
    );
}

/// Regression: an exit during dialing was lost, because an older list overwrote it.
#[test]
fn exit_between_list_and_connection_is_reported() {
    let mut session = Controller::new(InitialState::default());
    session.exited(0, &name("a"), StartId::new(1, 1), Exit::Code(3), None);
    session.connected(0, &[here("a", ObservedState::Running)]);
    session.frame(0, welcome(Some(5)));
    let effects: Vec<String> = std::iter::from_fn(|| session.next_effect())
        .filter_map(|effect| match effect {
            Effect::Send(frame) => match *frame {
                AgentFrame::Status(status) => Some(status.session_id.to_string()),
                _ => None,
            },
            _ => None,
        })
        .collect();
    assert_eq!(effects, ["a"]);
}
