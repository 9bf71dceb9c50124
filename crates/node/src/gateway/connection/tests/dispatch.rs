//! Tests of the commands that a gateway must ask for. Below feature level 3, those are all.

use super::*;

#[test]
fn command_is_sent_once_and_only_after_it_was_applied() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    connection.on_state(&world.state, world.now, world.now, Time(0));
    connection.on_state(&world.state, world.now, world.now, Time(0));
    let effects = connection.take_effects();
    assert!(
        matches!(&effects[..], [Effect::Dispatch { attempt: 1, .. }]),
        "{effects:?}"
    );
    let Some(Effect::Dispatch {
        id,
        run,
        attempt,
        epoch,
    }) = effects.into_iter().next()
    else {
        panic!()
    };
    let operation = Operation::CommandSent {
        id: id.clone(),
        run,
        epoch,
        attempt,
    };
    world.propose_as_node(operation.clone()).unwrap();
    // The answer was lost and the proposal repeated. The second one is stale.
    let again = world.propose_as_node(operation);
    assert!(matches!(again, Ok(Outcome::Stale)), "{again:?}");
    let decided = Ok((world.state.revision(), again));
    connection.on_dispatch_result(id, epoch, decided, world.now);
    world.settle(&mut connection);
    let command = world.command();
    assert_eq!(
        (command.run, command.attempt, command.payload),
        (1, 1, serde_json::json!({"n": 1}))
    );
    world.settle(&mut connection);
    assert!(world.sent.is_empty());
}

#[test]
fn undecided_dispatch_is_retried_after_a_delay() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    connection.on_state(&world.state, world.now, world.now, Time(0));
    let Some(Effect::Dispatch { id, epoch, .. }) = connection.take_effects().pop() else {
        panic!()
    };
    connection.on_dispatch_result(id, epoch, Err("no leader".into()), world.now);
    world.settle(&mut connection);
    assert!(world.sent.is_empty());
    world.advance(&mut connection, commands::RETRY_MS);
    assert_eq!(world.command().command_id.as_str(), "c1");
}

/// A follower receives the result of its proposal before it has applied it.
#[test]
fn lagging_node_does_not_dispatch_a_command_twice() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    let lagging_state = world.state.clone();
    connection.on_state(&lagging_state, world.now, world.now, Time(0));
    let Some(Effect::Dispatch {
        id,
        run,
        attempt,
        epoch,
    }) = connection.take_effects().pop()
    else {
        panic!()
    };
    let applied = world.propose_as_node(Operation::CommandSent {
        id: id.clone(),
        run,
        epoch,
        attempt,
    });
    let decided = Ok((world.state.revision(), applied));
    connection.on_dispatch_result(id, epoch, decided, world.now);
    connection.on_state(&lagging_state, world.now, world.now, Time(0));
    assert!(connection.take_effects().is_empty());
    world.settle(&mut connection);
    assert_eq!(world.command().attempt, 1);
    assert!(world.sent.is_empty());
}

#[test]
fn rejected_dispatch_is_retried_after_a_delay() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    connection.on_state(&world.state, world.now, world.now, Time(0));
    let Some(Effect::Dispatch { id, epoch, .. }) = connection.take_effects().pop() else {
        panic!()
    };
    let decided = Ok((world.state.revision(), Ok(Outcome::Stale)));
    connection.on_dispatch_result(id, epoch, decided, world.now);
    world.settle(&mut connection);
    assert!(world.sent.is_empty());
    world.advance(&mut connection, HEARTBEAT);
    assert_eq!(world.command().attempt, 1);
}

#[test]
fn late_reports_do_not_change_a_completed_command() {
    let mut world = World::new();
    let mut connection = world.joined();
    world.queue("c1");
    world.settle(&mut connection);
    let command = world.command();
    let ids = format!(r#""commandId":"c1","run":{}"#, command.run);
    world.text(&mut connection, &format!(r#"{{"type":"ack",{ids}}}"#));
    assert_eq!(world.status("c1"), "acknowledged");
    world.text(
        &mut connection,
        &format!(r#"{{"type":"complete","payload":{{{ids},"result":{{"a":1}}}}}}"#),
    );
    assert_eq!(world.status("c1"), "completed");
    world.text(
        &mut connection,
        &format!(r#"{{"type":"failed","payload":{{{ids},"error":"late"}}}}"#),
    );
    world.text(&mut connection, &format!(r#"{{"type":"ack",{ids}}}"#));
    assert_eq!(world.status("c1"), "completed");
    assert_eq!(world.closed, None);
}
