//! Tests of connections of StreamSpace v2 agents.

use regent_state::record::Choices;
use serde_json::Value;

use super::*;

impl World {
    /// Returns the id, action and payload of the next StreamSpace v2 command frame.
    fn v2_command(&mut self) -> (String, String, Value) {
        loop {
            let frame: Value =
                serde_json::from_str(&self.sent.pop_front().expect("a frame was sent")).unwrap();
            if frame["type"] == "command" {
                let payload = &frame["payload"];
                let text = |name: &str| payload[name].as_str().unwrap().to_owned();
                return (text("commandId"), text("action"), payload["payload"].clone());
            }
        }
    }
}

#[test]
fn silent_agent_joins_as_v2_only_after_answering_a_ping() {
    let mut world = World::new();
    let mut connection = world.connection();
    world.advance(&mut connection, HELLO_TIMEOUT_MS - 1);
    assert!(world.state.agent(&agent()).unwrap().leading().is_none());
    world.advance(&mut connection, 1);
    // An agent that could not write was shown as online for 45 s out of every 49 s and was assigned sessions
    // that never started.
    assert_eq!(world.sent.pop_front().unwrap(), r#"{"type":"ping","payload":{}}"#);
    assert!(world.state.agent(&agent()).unwrap().leading().is_none());
    world.text(&mut connection, r#"{"type":"pong"}"#);
    let leading = world.state.agent(&agent()).unwrap().leading().unwrap().clone();
    assert_eq!((leading.protocol, leading.stale_ms), (2, 45_000));
    world.advance(&mut connection, HEARTBEAT);
    assert_eq!(world.sent.pop_front().unwrap(), r#"{"type":"ping","payload":{}}"#);
    assert!(world.sent.is_empty());
    world.queue("c1");
    world.settle(&mut connection);
    let command: Value = serde_json::from_str(&world.sent.pop_front().unwrap()).unwrap();
    assert_eq!(
        command,
        serde_json::json!({"type": "command", "payload": {"commandId": "c1", "action": "note", "payload": {"n": 1}}})
    );
    world.now += HEARTBEAT;
    world.text(&mut connection, r#"{"type":"ack","commandId":"c1"}"#);
    assert_eq!(world.status("c1"), "acknowledged");
    assert_eq!(world.renewals.len(), 1, "any frame renews the lease");
    world.sent.clear();
    world.advance(&mut connection, 44_999);
    assert_eq!(world.closed, None);
    world.advance(&mut connection, 1);
    assert!(world.closed.is_some());
}

#[test]
fn v2_agent_that_sends_hello_is_upgraded() {
    let mut world = World::new();
    let mut connection = world.connection();
    world.text(
        &mut connection,
        r#"{"type":"heartbeat","payload":{"capacity":{"maxSessions":4}}}"#,
    );
    assert_eq!(
        world.state.agent(&agent()).unwrap().capacity.max_sessions,
        Some(4)
    );
    let first = connection.disconnect_epoch().unwrap();
    world.text(&mut connection, HELLO);
    assert!(matches!(world.frame(), ServerFrame::Welcome(_)));
    let leading = world.state.agent(&agent()).unwrap().leading().unwrap().clone();
    assert_eq!(leading.protocol, 3);
    assert!(leading.epoch > first);
    assert_eq!(world.closed, None, "a connection does not supersede itself");
}

/// Returns a v2 connection to which the start of a session was dispatched.
fn starting(world: &mut World) -> Connection {
    let mut connection = world.connection();
    world.text(&mut connection, r#"{"type":"pong"}"#);
    let create = regent_state::operation::CreateSession {
        name: regent_types::SessionName::new("s").unwrap(),
        command: CommandId::new("start").unwrap(),
        user: UserName::new("admin").unwrap(),
        template: regent_types::TemplateName::new("demo").unwrap(),
        tags: [].into(),
        queue: None,
        is_named: false,
        manifest: None,
        choices: Choices::default(),
    };
    world
        .propose_as_admin(Operation::CreateSession(Box::new(create)))
        .unwrap();
    world.settle(&mut connection);
    let start = world.v2_command();
    assert_eq!((start.0.as_str(), start.1.as_str()), ("start", "start_session"));
    connection
}

/// The session was shown as running although its pod had never started.
#[test]
fn streamspace_fault_10_existing_resources_are_removed() {
    let mut world = World::new();
    let mut connection = starting(&mut world);
    let already_exists = |kind: &str| {
        format!(
            r#"{{"type":"failed","payload":{{"commandId":"start","error":"{kind} \"s\" already exists"}}}}"#
        )
    };
    world.text(&mut connection, &already_exists("deployments.apps"));
    let (id, action, payload) = world.v2_command();
    assert_eq!(
        (&*action, &payload["deletePVC"]),
        ("stop_session", &Value::Bool(false))
    );
    assert_eq!(world.status("start"), "sent");
    let revision = world.state.revision();
    world.text(
        &mut connection,
        &format!(r#"{{"type":"ack","commandId":"{id}"}}"#),
    );
    assert_eq!(
        world.state.revision(),
        revision,
        "the repair command is not in the state"
    );
    world.text(
        &mut connection,
        &format!(r#"{{"type":"complete","commandId":"{id}"}}"#),
    );
    world.advance(&mut connection, 5_000);
    assert_eq!(world.v2_command().1, "start_session");

    // Only the home volume exists.
    world.text(&mut connection, &already_exists("persistentvolumeclaims"));
    let (id, action, _) = world.v2_command();
    assert_eq!(action, "wake_session");
    world.text(
        &mut connection,
        &format!(r#"{{"type":"complete","payload":{{"commandId":"{id}","result":{{"podName":"s-1","state":"running"}}}}}}"#),
    );
    assert_eq!(world.status("start"), "completed");
    let session = world.state.sessions().values().next().unwrap();
    assert_eq!(session.metadata, r#"{"podName":"s-1"}"#);
}

/// Regent ignored the responses of StreamSpace's Docker agent, which carry no command id, and removed the
/// container after 15 minutes.
#[test]
fn response_without_id_answers_the_oldest_command() {
    let mut world = World::new();
    let mut connection = starting(&mut world);
    world.queue("note");
    world.settle(&mut connection);
    let response = r#"{"type":"command_response","success":true,"sessionId":"s","status":"running","timestamp":1767225600}"#;
    world.text(&mut connection, response);
    assert_eq!(
        (world.status("start"), world.status("note")),
        ("completed", "sent")
    );
    world.text(
        &mut connection,
        r#"{"type":"command_response","success":false,"error":"no"}"#,
    );
    assert_eq!(world.status("note"), "failed");
    world.text(&mut connection, response);
    assert_eq!(world.closed, None);
}
