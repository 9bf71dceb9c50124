//! The advice about a session that does not run agrees with what the rules then do.

use regent_types::next_action::{NextAction, NextRequest};

use crate::harness::script::play;
use crate::harness::world::World;
use crate::sleep::running;

fn advice(world: &World, caller: &str) -> Option<NextAction> {
    let session = world.state.session(&"s".parse().unwrap()).unwrap();
    world.state.next_action(session, &caller.parse().unwrap(), 0)
}

#[track_caller]
fn assert_advice(world: &World, request: NextRequest, words: &str) {
    let next = advice(world, "alice").unwrap();
    assert!(
        next.request == request && next.explanation.contains(words),
        "{next:?}"
    );
}

/// Regression: the console promised a move to a session with a writable shared folder.
#[test]
fn move_is_promised_only_if_it_happens() {
    for options in [
        "template=pauses",
        "template=reads",
        "template=writes",
        "template=pauses-unsaved",
    ] {
        for policy in ["", "restore", "replace", "persistent restore", "persistent"] {
            let mut world = running(&format!("{options} {policy}"));
            assert_eq!(advice(&world, "alice"), None);
            play(&mut world, "disconnect a");
            let is_promised = advice(&world, "alice").unwrap().explanation.contains("it moves");

            play(&mut world, "advance 1m\nhost-timeout a");
            let has_moved = world.state.sessions_of_agent(&"a".parse().unwrap()).count() == 0;
            assert_eq!(is_promised, has_moved, "{options} {policy}");
        }
    }
}

/// Regression: ssh advised an empty home, although a restart brought the files back.
#[test]
fn lost_session_restarts_with_its_save() {
    let mut world = running("template=writes persistent restore");
    play(&mut world, "disconnect a");
    assert_advice(&world, NextRequest::FromSave, "shared folder");
    play(&mut world, "lost a\nsessions -> s lost");
    assert_advice(&world, NextRequest::Restart, "its save");

    // A lack of room is no reason to give up files.
    play(&mut world, "create other template=pauses");
    assert_advice(&world, NextRequest::None, "cannot start now");
}

#[test]
fn empty_home_is_offered_only_without_a_save() {
    let mut world = running("template=pauses-unsaved");
    play(&mut world, "disconnect a");
    assert_advice(&world, NextRequest::None, "an operator");
    play(&mut world, "lost a");
    assert_advice(&world, NextRequest::EmptyHome, "out of reach");
}

#[test]
fn caller_is_offered_only_what_she_may_do() {
    let mut world = running("template=pauses");
    play(&mut world, "user bob\nhibernate s\nobey a");
    assert_advice(&world, NextRequest::Wake, "paused");
    assert_eq!(advice(&world, "bob").unwrap().request, NextRequest::None);
}
