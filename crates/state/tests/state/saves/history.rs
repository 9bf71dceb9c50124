//! The save that a home gets after a loss, and the earlier ones that its owner can reach.

use super::moves::{run, saves, settle, start, start_with};
use crate::harness::world::World;

/// Regression: one busy file sent the whole home back to its first save.
#[test]
fn loss_restores_an_inexact_save_and_says_so() {
    let mut world = start();
    run(&mut world, "work a periodic changing=~/db");
    let latest = saves(&world).history.latest.clone();
    run(&mut world, "disconnect a; lost a; work b; obey b");
    assert_eq!(saves(&world).history.latest, latest);
    let reason = reason(&world);
    assert!(
        reason.contains("broken: ~/db") && reason.contains("in snapshot exact-"),
        "{reason}"
    );
}

#[test]
fn save_that_lacks_a_file_cancels_a_revert() {
    let mut world = start();
    run(
        &mut world,
        "revert-home demo first; obey a; work a skipped=device",
    );
    assert!(world.step("obey a").contains("uses home"));
    assert!(saves(&world).restore_point().unwrap().is_partial);
    assert!(
        world
            .step("revert-home demo first")
            .contains("would destroy files")
    );
}

/// Regression: one sparse file kept a drain from ever finishing.
#[test]
fn drain_moves_a_home_with_a_skipped_file_and_keeps_its_folder() {
    let mut world = start();
    run(
        &mut world,
        "drain a; timers; work a skipped=data.mdb; work b; timers; obey a",
    );
    run(
        &mut world,
        "work a skipped=data.mdb; work b; timers; obey b; work a error=data.mdb",
    );
    assert_eq!(saves(&world).writer.as_str(), "b");
    assert_eq!(world.state.homes_to_drain(&"a".parse().unwrap()).count(), 0);
    assert!(saves(&world).history.notices[0].contains("only on agent a: data.mdb"));
    assert!(world.step("delete-agent a").contains("keeps the former folder"));
    run(&mut world, "work a; delete-agent a");
}

/// Regression: the next hibernation erased the only word about lost work.
#[test]
fn notices_stay_until_they_are_dismissed() {
    let mut world = start();
    run(
        &mut world,
        "disconnect a; lost a; work b; obey b; hibernate s command=c2; obey b",
    );
    run(
        &mut world,
        "connect a; obey a; work a changed; work a; wake s command=c3; obey b",
    );
    let notices = &saves(&world).history.notices;
    assert!(notices[0].contains("from the save of") && notices[1].contains("snapshot rescued-"));
    run(&mut world, "dismiss-notices demo");
    assert!(saves(&world).history.notices.is_empty());
}

/// Regression: a session that was leaving a machine stayed `pending` when that died, while its neighbours returned.
#[test]
fn machine_that_dies_during_a_move_gives_up_the_home() {
    let mut world = start_with("restore");
    run(
        &mut world,
        "agent b machine=b region=eu; template demo sizes=far,region:eu; update s size=far; obey a; place; timers",
    );
    assert!(saves(&world).target().is_some());
    run(
        &mut world,
        "disconnect a; advance 1h; host-timeout a; timers; work b; timers",
    );
    assert!(world.step("obey b").contains("uses home"));
}

#[test]
fn drain_moves_the_home_of_a_deleted_template() {
    let mut world = World::default();
    run(
        &mut world,
        "init; admit 1; store 1; template gone; agent a machine=a; connect a",
    );
    run(
        &mut world,
        "create s command=c1 template=gone; obey a; report a s failed exit=3; obey a",
    );
    run(
        &mut world,
        "delete-template gone; agent b machine=b; connect b; drain a",
    );
    for _ in 0..3 {
        run(&mut world, "timers; work a; work b");
    }
    assert_eq!(saves(&world).writer.as_str(), "b");
}

#[test]
fn home_without_a_complete_store_gets_its_newest_whole_save() {
    let mut world = super::mirrors::mirrored();
    let whole = saves(&world).history.latest.clone();
    run(
        &mut world,
        "store 2 machine=m2 problem=off; advance 5m; work a periodic; store 2 machine=m2",
    );
    run(
        &mut world,
        "store 1 machine=m1 problem=off; disconnect a; lost a; timers",
    );
    assert_ne!(saves(&world).history.latest, whole);
    run(&mut world, "remove-member 1; timers; work b; obey b");
    assert_eq!(saves(&world).history.latest, whole);
    assert!(reason(&world).contains("no store has all files of a later one"));
}

/// Regression: looking through the daily snapshots deleted them.
#[test]
fn owner_can_revert_to_each_day_in_turn() {
    let mut world = start();
    for _ in 0..10 * 48 {
        run(&mut world, "advance 30m; work a periodic");
    }
    let history = saves(&world).history.automatic.clone();
    let ages: Vec<_> = history
        .iter()
        .map(|one| (world.now - one.save.at.0) / 1_800_000)
        .collect();
    // In half hours. It is 22:13.
    let expected = (93..=333)
        .rev()
        .step_by(48)
        .chain((13..=47).rev().step_by(2))
        .chain((0..12).rev());
    assert_eq!(ages, expected.collect::<Vec<_>>());
    for day in history[..6].iter().rev() {
        run(&mut world, &format!("revert-home demo {}", day.name));
        settle(&mut world);
        run(&mut world, "advance 5m; work a periodic");
    }
}

/// Regression: `home delete` destroyed a home and all its snapshots within seconds.
#[test]
fn trash_drops_only_a_folder_that_two_machines_have_saved() {
    for (mut world, keeps_folder) in [(start(), true), (super::mirrors::mirrored(), false)] {
        run(&mut world, "stop s command=c2; obey a; trash-home demo");
        assert!(saves(&world).writer_has_files(), "the last save is missing");
        settle(&mut world);
        assert_eq!(saves(&world).writer_has_files(), keeps_folder);

        run(
            &mut world,
            "create t command=c3 template=demo persistent; user bob; advance 167h; prune",
        );
        let trashed = format!("demo~{}", saves(&world).id);
        assert!(
            world
                .step(&format!("as=bob undelete-home {trashed} user=bob"))
                .contains("Forbidden")
        );
        assert!(world.step("undelete-home demo").contains("AlreadyExists"));
        run(&mut world, "undelete-home demo name=back");
        settle(&mut world);
        assert!(saves(&world).writer_has_files());
        assert_eq!(saves(&world).history.snapshots.len(), 1);

        let id = saves(&world).id;
        run(&mut world, "trash-home back; advance 168h; prune");
        assert!(world.state.saves(&id).is_none());
    }
}

/// Regression: after the loss of a machine, people waited for an operator.
#[test]
fn session_returns_by_itself_only_if_its_home_was_protected() {
    for (kind, last_job, returns) in [
        ("restore", "", true),
        ("restore", "error=full", true),
        ("restore", "skipped=data.mdb", true),
        ("restore", "behind", false),
        ("", "", false),
    ] {
        let mut world = start_with(kind);
        assert!(world.step("restart s from-save command=c2").contains("is online"));
        run(
            &mut world,
            &format!("work a periodic {last_job}; disconnect a; advance 1h; host-timeout a; work b; obey b"),
        );
        assert_eq!(saves(&world).writer.as_str() == "b", returns, "{kind} {last_job}");
        if !returns {
            run(&mut world, "restart s from-save command=c3; work b; obey b");
        }
        run(&mut world, "connect a; work a changed; work a");
        let reason = reason(&world);
        assert!(
            reason.contains("from the save of") && reason.contains("snapshot rescued-"),
            "{reason}"
        );
    }
    let mut world = start_with("exclusive");
    run(&mut world, "disconnect a");
    assert!(world.step("restart s from-save command=c2").contains("rejected"));
}

#[test]
fn deleting_an_unreachable_session_does_not_lock_its_home() {
    for (kind, remedy) in [
        ("restore", "advance 1h; host-timeout a"),
        ("", "restart s from-save command=c3"),
    ] {
        let mut world = start_with(kind);
        run(&mut world, &format!("disconnect a; stop s command=c2; {remedy}"));
        run(&mut world, "create t command=c4 template=demo persistent; work b");
        assert!(world.step("obey b").contains("uses home"), "{kind}");
    }
}

fn reason(world: &World) -> String {
    world
        .state
        .session(&"s".parse().unwrap())
        .unwrap()
        .reason
        .to_string()
}
