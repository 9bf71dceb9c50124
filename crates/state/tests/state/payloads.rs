//! The payload and the result of a custom command are logged once, and kept in memory once.

use std::sync::Arc;

use regent_state::record::{Command, Payload};
use regent_state::{AnyRecord, Draft, Meta, State};

use crate::harness::world::{World, decode};

const TEXT_BYTES: usize = 60_000;
/// More than a change of one command without its texts.
const CHANGE_BYTES: usize = 500;

fn cluster(level: u32) -> World {
    let mut world = World::new();
    for step in [
        "init",
        &format!("raise-level {level}"),
        "agent dev",
        "connect dev",
    ] {
        world.step(step);
    }
    world
}

fn text() -> String {
    "1".repeat(TEXT_BYTES)
}

/// Runs a step of one operation, and returns the size of its change set.
fn logged(world: &mut World, step: &str) -> usize {
    let before = world.state.clone();
    world.step(step);
    let request = world.requests().last().unwrap();
    let meta = Meta {
        leadership: world.leadership,
        at: world.now,
    };
    let (_, evaluation) = Draft::of(&before).evaluate(&meta, &request).unwrap();
    assert!(evaluation.applied.is_ok(), "{step:.40}: {:?}", evaluation.applied);
    evaluation.changes.len()
}

fn command<'a>(state: &'a State, id: &str) -> &'a Command {
    state.command(&id.parse().unwrap()).unwrap()
}

/// Regression: a command of 60,000 bytes took 240,761 bytes of the log.
#[test]
fn each_text_is_logged_once() {
    let mut world = cluster(3);
    let created = logged(&mut world, &format!("command c payload={}", text()));
    assert!(created < TEXT_BYTES + CHANGE_BYTES, "{created}");
    for step in [
        "sent c", "ack c", "fail c", "retry c", "cancel c", "retry c", "sent c",
    ] {
        let bytes = logged(&mut world, step);
        assert!(bytes < CHANGE_BYTES, "{step}: {bytes}");
    }
    let completed = logged(&mut world, &format!("complete c result={}", text()));
    assert!(completed < TEXT_BYTES + CHANGE_BYTES, "{completed}");
    let ended = command(&world.state, "c").clone();
    assert_eq!(*ended.custom().unwrap().json, text());

    world.step("advance 25h");
    let pruned = logged(&mut world, "prune");
    assert!(pruned < CHANGE_BYTES, "{pruned}");
    assert!(world.state.commands().is_empty());
    let (_, deleted) = world.state.events().iter().last().unwrap();
    assert!(deleted.record == AnyRecord::Command(Arc::new(ended)));
    world.verify();
}

#[test]
fn level_2_logs_whole_commands() {
    let mut world = cluster(2);
    world.step(&format!("command c payload={}", text()));
    assert!(logged(&mut world, "sent c") > TEXT_BYTES);
    world.step("raise-level 3");
    assert!(logged(&mut world, "ack c") < CHANGE_BYTES);
    world.verify();
}

#[test]
fn deleting_an_agent_logs_no_payload() {
    let mut world = cluster(3);
    for id in ["a", "b", "c"] {
        world.step(&format!("command {id} payload={}", text()));
    }
    let bytes = logged(&mut world, "delete-agent dev force");
    assert!(bytes < 6 * CHANGE_BYTES, "{bytes}");
    assert!(command(&world.state, "c").state.is_final());
    world.verify();
}

/// Regression: a restart with 46 MiB of queued commands logged 92 MiB.
#[test]
fn restart_logs_no_queued_command() {
    for level in [2, 3] {
        let mut world = cluster(level);
        let empty = logged(&mut world, "correct-time 3s");
        for id in ["a", "b", "c"] {
            world.step(&format!("command {id} payload={}", text()));
        }
        assert_eq!(logged(&mut world, "correct-time 3s"), empty, "level {level}");
    }
}

#[test]
fn correction_neither_starts_nor_changes_a_pause() {
    for correction in ["correct-time 2h", "correct-time 2h back"] {
        let mut world = cluster(3);
        let pause = |world: &World, id| {
            let end = command(&world.state, id).backoff().unwrap();
            end.0.saturating_sub(world.cluster_now())
        };
        for step in [
            "command a",
            "command b",
            "advance 1s",
            "sent a",
            "fail a retryable",
        ] {
            world.step(step);
        }
        let before = pause(&world, "a");
        assert!(before > 0);
        world.step(correction);
        assert_eq!(
            (pause(&world, "a"), pause(&world, "b")),
            (before, 0),
            "{correction}"
        );
    }
}

#[test]
fn events_share_the_payload_also_after_a_snapshot() {
    let mut world = cluster(3);
    for step in [
        &format!("command c payload={}", text()),
        "sent c",
        "ack c",
        "complete c",
    ] {
        world.step(step);
    }
    let restarted = decode(&world.state.encode_chunks().collect::<Vec<_>>());
    for state in [&world.state, &restarted] {
        let Payload::Custom(payload) = &command(state, "c").payload else {
            panic!("the command is custom");
        };
        let shares = |record: &AnyRecord| matches!(record, AnyRecord::Command(event) if std::ptr::eq(event.custom().unwrap(), &**payload));
        let sharing = state.events().iter().filter(|(_, event)| shares(&event.record));
        assert_eq!(sharing.count(), 4);
    }
}
