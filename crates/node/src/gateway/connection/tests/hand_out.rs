//! Tests of commands that change sets hand out by themselves, of the reports about them, and of frames that cannot be read.

use regent_state::record::{Command, CommandState};

use super::super::interim::{ACK_DELAY_MS, PROGRESS_INTERVAL_MS};
use super::replicas::CAMPAIGN;
use super::*;

impl World {
    fn at_level_3() -> Self {
        let mut world = Self::new();
        let raise = Operation::RaiseFeatureLevel { level: 3 };
        world.propose_as_node(raise).unwrap();
        world
    }

    fn leading_replica(&mut self) -> (Connection, FencingToken) {
        let mut connection = self.replica("one");
        self.text(&mut connection, CAMPAIGN);
        let token = self.granted().token;
        self.take_over(&mut connection, token);
        (connection, token)
    }

    fn record(&self, id: &str) -> &Command {
        self.state.command(&CommandId::new(id).unwrap()).unwrap()
    }

    fn cancel(&mut self, id: &str) {
        let id = CommandId::new(id).unwrap();
        self.propose_as_admin(Operation::CancelCommand { id }).unwrap();
    }

    fn progress(&self, id: &str) -> Option<&str> {
        let (progress, _) = self.record(id).execution()?.attempt.progress.as_ref()?;
        Some(&progress.message)
    }
}

fn frame(kind: &str, id: &str, more: &str) -> String {
    format!(r#"{{"type":"{kind}","payload":{{"commandId":"{id}","run":1{more}}}}}"#)
}

#[test]
fn command_takes_two_entries_and_its_result_hands_out_the_next() {
    let mut world = World::at_level_3();
    let mut connection = world.joined();
    let before = world.state.revision().0;
    world.queue("c1");
    world.queue("c2");
    for id in ["c1", "c2"] {
        world.settle(&mut connection);
        assert_eq!(world.command().command_id.as_str(), id);
        world.text(&mut connection, &frame("ack", id, ""));
        assert!(world.sent.is_empty());
        world.text(&mut connection, &frame("complete", id, ""));
    }
    world.advance(&mut connection, HEARTBEAT);
    assert_eq!(world.status("c2"), "completed");
    assert_eq!(world.state.revision().0 - before, 4);
}

#[test]
fn slow_command_logs_its_ack_and_one_progress_a_second() {
    let mut world = World::at_level_3();
    let mut connection = world.joined();
    world.queue("c1");
    world.text(&mut connection, &frame("ack", "c1", ""));
    world.advance(&mut connection, ACK_DELAY_MS);
    assert_eq!(world.status("c1"), "acknowledged");

    let before = world.state.revision().0;
    for step in 0..25 {
        let message = format!(r#","message":"{step}""#);
        world.text(&mut connection, &frame("progress", "c1", &message));
        world.advance(&mut connection, PROGRESS_INTERVAL_MS / 10);
    }
    assert_eq!(world.state.revision().0 - before, 3);
    assert_eq!(world.progress("c1"), Some("20"));
    world.text(&mut connection, &frame("failed", "c1", ""));
    assert_eq!((world.status("c1"), world.progress("c1")), ("failed", Some("24")));
}

/// Otherwise a handler that ends its process immediately would never use up its attempts.
#[test]
fn held_ack_is_proposed_when_the_socket_closes() {
    let mut world = World::at_level_3();
    let mut connection = world.joined();
    world.queue("c1");
    world.text(&mut connection, &frame("ack", "c1", ""));
    connection.on_closed();
    assert!(matches!(
        &connection.take_held_reports()[..],
        [Operation::CommandAcked(_)]
    ));
}

#[test]
fn request_to_stop_is_sent_once_and_again_after_a_reconnect() {
    let mut world = World::at_level_3();
    let (mut connection, token) = world.leading_replica();
    world.queue("c1");
    world.settle(&mut connection);
    assert_eq!(world.command().deadline, None);
    world.cancel("c1");
    world.text(&mut connection, &frame("ack", "c1", ""));
    world.advance(&mut connection, ACK_DELAY_MS);
    assert!(matches!(world.frame(), ServerFrame::CommandStop(_)));
    assert!(world.sent.is_empty());

    let mut next = world.connection_of("one");
    world.take_over(&mut next, token);
    let again = world.command();
    assert_eq!(
        (again.attempt, again.stop.as_deref()),
        (1, Some("cancelled by an operator"))
    );
    world.text(&mut next, &frame("failed", "c1", r#","stopped":true"#));
    assert_eq!(world.status("c1"), "cancelled");
}

#[test]
fn release_of_a_stopping_replica_waits_for_its_result() {
    let mut world = World::at_level_3();
    let (mut connection, token) = world.leading_replica();
    world.queue("c1");
    world.queue("c2");
    world.settle(&mut connection);
    let release = format!(
        r#"{{"type":"lease_release","payload":{{"name":"agent/a","token":{token},"reported":true}}}}"#
    );
    for text in [frame("complete", "c1", ""), release] {
        connection.on_text(&text, world.now, Time(0), &world.state);
    }
    assert_eq!(connection.effects.len(), 1);
    world.settle(&mut connection);
    assert_eq!(world.status("c1"), "completed");
    assert_eq!(
        (world.record("c2").attempts, world.record("c2").is_out()),
        (0, false)
    );
    world.sent.drain(..world.sent.len() - 1);
    assert_eq!(world.lost().as_str(), "agent/a");
}

#[test]
fn commands_wait_in_the_state_while_the_socket_is_full() {
    let mut world = World::at_level_3();
    let mut connection = world.joined();
    connection.set_congested(true);
    world.queue("c1");
    world.settle(&mut connection);
    assert!(world.sent.is_empty());
    connection.set_congested(false);
    world.advance(&mut connection, 10);
    assert_eq!(world.command().command_id.as_str(), "c1");
}

#[test]
fn unreadable_outcome_is_answered_and_ends_its_command() {
    let deep = "[".repeat(130) + &"]".repeat(130);
    for (kind, more, status) in [
        ("complete", r#","result":[NaN,-Infinity]"#.to_owned(), "completed"),
        ("complete", format!(r#","result":{deep}"#), "completed"),
        ("complete", r#","result":"\ud800""#.to_owned(), "completed"),
        ("failed", r#","error":7"#.to_owned(), "failed"),
        ("completed", String::new(), "sent"),
        ("complete", r#","result":"#.to_owned(), "sent"),
    ] {
        let mut world = World::at_level_3();
        let mut connection = world.joined();
        world.queue("c1");
        world.settle(&mut connection);
        world.command();
        world.text(&mut connection, &frame(kind, "c1", &more));
        assert!(matches!(world.frame(), ServerFrame::Error(_)), "{more}");
        assert_eq!(world.status("c1"), status, "{more}");
        let command = world.record("c1");
        assert_eq!(
            command.is_trimmed(),
            matches!(command.state, CommandState::Completed { .. })
        );
    }
}

#[test]
fn hello_of_a_client_library_keeps_what_its_program_has_registered() {
    let mut world = World::at_level_3();
    let body =
        serde_json::json!({ "agentId": "own", "platform": "ci", "region": "west", "labels": { "a": "b" } });
    let mut registration =
        crate::api::registration::parse(serde_json::from_value(body).unwrap(), "7").unwrap();
    registration.id = agent();
    world
        .propose_as_admin(Operation::RegisterAgent(registration))
        .unwrap();
    let before = world.state.agent(&agent()).unwrap().clone();

    let mut connection = world.connection();
    let registration = r#""registration":{"agentId":"a","platform":"custom"}"#;
    let hello =
        format!(r#"{{"type":"hello","payload":{{"protocol":3,"runtimeId":"custom",{registration}}}}}"#);
    world.text(&mut connection, &hello);
    let after = world.state.agent(&agent()).unwrap();
    assert!(after.is_online() && after.capabilities.runs.is_empty());
    assert_eq!(
        (&*after.platform, &*after.region, &after.labels, &*after.metadata),
        ("ci", "west", &before.labels, "7")
    );
}
