//! The payload and the result of a custom command are logged once, kept in memory once, and limited in bytes.

use std::sync::Arc;

use regent_state::limits::{
    MAX_ENDED_COMMAND_BYTES, MAX_ENDED_COMMAND_BYTES_EACH, MAX_OPEN_COMMAND_BYTES_EACH,
};
use regent_state::record::Command;
use regent_state::{AnyRecord, Draft, Meta, State};

use crate::harness::script::play;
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
        "ack c",
        "progress c half",
        "fail c",
        "retry c",
        "cancel c",
        "fail c stopped",
        "retry c",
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
fn metadata_is_logged_once() {
    let mut world = cluster(3);
    world.step(&format!("agent large metadata={}", text()));
    assert_eq!(
        world.state.agent(&"large".parse().unwrap()).unwrap().metadata,
        text()
    );
    play(&mut world, "cordon large\n create s command=c");
    play(&mut world, &format!("complete c metadata={}", text()));
    for step in [
        "connect large",
        "uncordon large",
        "disconnect large",
        "patch s tags=a",
    ] {
        let bytes = logged(&mut world, step);
        assert!(bytes < 4 * CHANGE_BYTES, "{step}: {bytes}");
    }
    world.verify();
}

/// The return of a lost agent logged the whole history of each of its homes.
#[test]
fn history_of_a_home_is_logged_only_when_it_changes() {
    let mut world = crate::harness::script::two_machines();
    play(&mut world, "create s command=c user=alice persistent\n obey a");
    let mut sizes = Vec::new();
    for number in 0..12 {
        play(&mut world, "advance 2h\n work a periodic");
        if number == 0 || number == 11 {
            let mut trial = World::on(&world);
            trial.step("disconnect a");
            trial.step("lost a");
            let is_abandoned =
                |world: &World| world.state.all_saves().values().any(|saves| saves.is_abandoned);
            assert!(is_abandoned(&trial));
            sizes.push(logged(&mut trial, "connect a boot=1 sessions="));
            assert!(!is_abandoned(&trial));
        }
    }
    assert!(
        world
            .state
            .all_saves()
            .values()
            .any(|saves| saves.history.automatic.len() > 8)
    );
    assert!(sizes[1] < sizes[0] + 100, "{sizes:?}");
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
        world.step("cordon dev");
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
        for step in ["command a", "command b", "advance 1s", "fail a retryable"] {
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
    for step in [&format!("command c payload={}", text()), "ack c", "complete c"] {
        world.step(step);
    }
    let restarted = decode(&world.state.encode_chunks().collect::<Vec<_>>());
    for state in [&world.state, &restarted] {
        let address = |command: &Command| command.custom().unwrap().json.as_ptr();
        let stored = address(command(state, "c"));
        let shares = |record: &AnyRecord| matches!(record, AnyRecord::Command(old) if address(old) == stored);
        let sharing = state.events().iter().filter(|(_, event)| shares(&event.record));
        assert_eq!(sharing.count(), 4);
    }
}

/// Number of commands with [`text`] that fit into a limit.
fn fitting(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap() / TEXT_BYTES
}

/// Sends commands `USER0`, `USER1`, ... as a new operator, and cancels them.
fn end_commands(world: &mut World, user: &str, count: usize) {
    world.step("cordon dev");
    world.is_unchecked = true;
    world.step(&format!("user {user} role=operator"));
    for n in 0..count {
        world.step(&format!("command {user}{n} as={user} payload={}", text()));
        world.step(&format!("cancel {user}{n}"));
        world.step("advance 1ms");
    }
}

fn trimmed(world: &World, user: &str) -> usize {
    let commands = world.state.commands().values();
    commands
        .filter(|command| command.is_trimmed() && command.custom().unwrap().sender.as_str() == user)
        .count()
}

/// Regression: one command of 60 KB per second filled 4 GiB within their retention.
#[test]
#[ignore = "slow"]
fn oldest_texts_of_a_sender_give_way_after_a_minute() {
    let mut world = cluster(3);
    end_commands(&mut world, "modest", 1);
    end_commands(&mut world, "busy", fitting(MAX_ENDED_COMMAND_BYTES_EACH) + 2);
    play(&mut world, "advance 59s\n prune");
    assert_eq!(trimmed(&world, "busy"), 0);

    world.step("advance 62s");
    assert!(world.state.needs_prune(world.cluster_now()));
    assert!(logged(&mut world, "prune") < 2 * CHANGE_BYTES);
    assert!(!world.state.needs_prune(world.cluster_now()));
    assert_eq!((trimmed(&world, "modest"), trimmed(&world, "busy")), (0, 2));
    assert_eq!(command(&world.state, "busy1").state.as_str(), "cancelled");
    world.state.check().unwrap();
    play(
        &mut world,
        "retry busy1 -> was removed to free memory
         retry busy2 -> pending
         delete-command busy2 -> cannot be deleted
         delete-command busy1 -> command.deleted",
    );
    world.verify();
}

#[test]
#[ignore = "slow"]
fn level_2_trims_nothing() {
    let mut world = cluster(2);
    end_commands(&mut world, "busy", fitting(MAX_ENDED_COMMAND_BYTES_EACH) + 1);
    play(
        &mut world,
        "advance 5m\n prune\n delete-agent dev force -> agent.deleted",
    );
    assert!(!world.state.needs_prune(world.cluster_now()));
    assert_eq!(trimmed(&world, "busy"), 0);
    play(&mut world, "raise-level 3\n prune");
    assert_eq!(trimmed(&world, "busy"), 1);
}

#[test]
#[ignore = "slow"]
fn many_senders_get_equal_shares() {
    let mut world = cluster(3);
    end_commands(&mut world, "modest", 1);
    for user in 0..33 {
        end_commands(
            &mut world,
            &format!("u{user}x"),
            fitting(MAX_ENDED_COMMAND_BYTES_EACH),
        );
    }
    play(&mut world, "advance 5m\n prune");
    let commands = world.state.commands().values();
    let kept = commands.filter(|command| !command.is_trimmed()).count();
    assert_eq!(kept, fitting(MAX_ENDED_COMMAND_BYTES));
    assert_eq!(trimmed(&world, "modest"), 0);
}

#[test]
#[ignore = "slow"]
fn open_payloads_are_refused_at_their_limit() {
    let mut world = cluster(3);
    end_commands(&mut world, "busy", 1);
    let send = |world: &mut World, id: &str, user: &str| {
        world.step(&format!("command {id} as={user} payload={}", text()))
    };
    for n in 0..fitting(MAX_OPEN_COMMAND_BYTES_EACH) {
        send(&mut world, &format!("open{n}"), "busy");
    }
    assert!(send(&mut world, "more", "busy").contains("64 MiB of payloads"));
    assert!(send(&mut world, "other", "admin").contains("command.created"));
    play(
        &mut world,
        "retry busy0 -> 64 MiB of payloads
         cancel open0
         retry busy0 -> pending",
    );
}
