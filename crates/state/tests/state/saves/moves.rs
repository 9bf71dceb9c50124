//! Rules of moves that need a lasting fault or a certain order, which the model rarely produces.

use std::collections::BTreeSet;

use regent_state::Operation;
use regent_state::limits::MAX_RESCUED_SNAPSHOTS;
use regent_state::operation::{JobResult, ReportJob};
use regent_state::record::Saves;

use crate::harness::world::World;

#[test]
fn delayed_save_does_not_replace_a_later_one() {
    let mut world = start();
    let delayed = save_now(&world, false);
    run(&mut world, "work a periodic");
    assert!(world.apply(delayed).contains("the job is outdated"));
}

#[test]
fn save_from_before_a_start_is_not_the_last_one() {
    let mut world = start();
    run(&mut world, "end-session s command=c2; obey a");
    let delayed = save_now(&world, true);
    run(
        &mut world,
        "restart s command=c3; obey a; end-session s command=c4; obey a",
    );
    assert!(world.apply(delayed).contains("ok done"));
    assert!(!saves(&world).is_final());
}

#[test]
fn failing_targets_take_turns() {
    for cause in [
        "drain a",
        "disconnect a; lost a",
        "stop s command=c2; obey a; drain a",
    ] {
        let mut world = start();
        run(&mut world, &format!("{cause}; timers; work a; timers"));
        for (failing, next) in [("b", "c"), ("c", "b")] {
            let fail = format!("work {failing} error=full; timers");
            run(&mut world, &format!("{fail}; {fail}"));
            assert_eq!(target(&world), failing, "{cause}");
            run(
                &mut world,
                &format!("advance 30s; {fail}; work {failing}; work a"),
            );
            assert_eq!(target(&world), next, "{cause}");
        }
        settle(&mut world);
        assert_eq!(saves(&world).writer.as_str(), "b", "{cause}");
    }
}

#[test]
fn revert_that_keeps_failing_moves_the_session() {
    for kind in ["replace", "exclusive"] {
        let mut world = start_with(kind);
        run(
            &mut world,
            "revert-home demo first; obey a; work a; work a error=full; advance 30s; work a error=full",
        );
        assert_eq!(target(&world), "b", "{kind}");
        run(&mut world, "work b");
        assert!(world.step("obey b").contains("uses home"), "{kind}");
    }
}

#[test]
fn failure_of_a_revert_does_not_count_for_the_next_one() {
    let mut world = start();
    run(
        &mut world,
        "save-home demo snapshot=second; work a; revert-home demo first; obey a; work a",
    );
    let Operation::ReportJob(mut delayed) = save_now(&world, false) else {
        unreachable!()
    };
    delayed.result = JobResult::Failed {
        error: "full".to_owned(),
        damaged: false,
    };
    run(&mut world, "revert-home demo second");
    world.apply(Operation::ReportJob(delayed));
    assert!(saves(&world).jobs.errors.is_empty());
}

#[test]
fn failed_save_does_not_answer_a_later_request() {
    let mut world = start();
    let Operation::ReportJob(mut delayed) = save_now(&world, false) else {
        unreachable!()
    };
    delayed.result = JobResult::Failed {
        error: "full".to_owned(),
        damaged: false,
    };
    run(&mut world, "save-home demo snapshot=second");
    world.apply(Operation::ReportJob(delayed));
    assert!(saves(&world).jobs.errors.is_empty());
    run(&mut world, "work a error=full");
    assert!(!saves(&world).jobs.errors.is_empty());
}

#[test]
fn save_that_an_assignment_interrupts_is_no_error() {
    let mut world = start();
    run(&mut world, "user bob; stop s command=c2; obey a");
    let Operation::ReportJob(mut delayed) = save_now(&world, true) else {
        unreachable!()
    };
    delayed.result = JobResult::Failed {
        error: "refused".to_owned(),
        damaged: false,
    };
    run(&mut world, "assign-home demo to=bob");
    world.apply(Operation::ReportJob(delayed));
    assert!(saves(&world).jobs.errors.is_empty());
    run(&mut world, "work a");
    assert!(saves(&world).is_final());
}

/// The advice named only the deletion of the home, which its session prevented.
#[test]
fn advice_for_an_unsaved_home_names_its_session() {
    let mut world = World::default();
    run(
        &mut world,
        "init; admit 1; store 1; agent a machine=a; connect a; create s command=c1 template=demo persistent; obey a; \
         work a periodic error=full; hibernate s command=c2; obey a; drain a; timers; obey a; disconnect a; lost a",
    );
    let advice = |world: &World| world.state.lack_of_protection(saves(world)).unwrap();
    assert!(advice(&world).contains("session delete s"), "{}", advice(&world));
    run(&mut world, "stop s command=c4");
    assert!(!advice(&world).contains("session delete"));
    run(&mut world, "delete-home demo");
}

#[test]
fn revert_during_a_drain_is_not_undone() {
    let mut world = start();
    run(
        &mut world,
        "drain a; timers; work a; work b; revert-home demo first",
    );
    settle(&mut world);
    let saves = saves(&world);
    assert_eq!(
        saves.history.latest.as_ref(),
        Some(&saves.history.snapshots[0].save)
    );
    assert_eq!((saves.writer.as_str(), saves.history.snapshots.len()), ("b", 2));
}

/// Regression: the session ended.
#[test]
fn drained_session_waits_for_another_agent() {
    let mut world = start_with("restore");
    run(&mut world, "cordon b; cordon c; drain a deadline=0");
    settle(&mut world);
    run(&mut world, "uncordon b; place s:c2");
    settle(&mut world);
    let sessions = world.step("sessions");
    assert!(sessions.contains("s running on b"), "{sessions}");
}

#[test]
fn restart_does_not_overtake_a_restore() {
    let mut world = start();
    run(&mut world, "disconnect a; lost a");
    world.step("restart s command=c2");
    assert!(!world.step("obey b").contains("start_session"));
    run(&mut world, "work b");
    assert!(world.step("obey b").contains("uses home"));
}

#[test]
fn old_copy_stays_until_a_lost_store_is_repaired() {
    let mut world = start();
    run(
        &mut world,
        "disconnect a; lost a; work b; obey b; admit 2; store 2; remove-member 1; connect a; work a",
    );
    assert_eq!(saves(&world).old_copies.len(), 1);
    run(&mut world, "work b; work a");
    assert_eq!(saves(&world).old_copies.len(), 0);
}

#[test]
fn copy_beyond_the_limit_of_rescues_stays_and_is_reported() {
    let mut world = start();
    (0..=MAX_RESCUED_SNAPSHOTS).for_each(|_| lose_and_rescue(&mut world));
    let saves = saves(&world);
    assert_eq!(
        (saves.history.snapshots.len(), saves.old_copies.len()),
        (MAX_RESCUED_SNAPSHOTS + 1, 1)
    );
    assert!(
        world
            .state
            .lack_of_protection(saves)
            .unwrap()
            .contains("too many rescued")
    );
    let id = saves.old_copies.keys().next().unwrap().clone();
    run(&mut world, &format!("disconnect {id}; lost {id}"));
    assert_eq!(world.state.lack_of_protection(self::saves(&world)), None);
}

#[test]
fn only_a_new_owner_gets_another_password() {
    let count = |world: &World| {
        let repositories = world.state.repositories();
        let passwords: BTreeSet<_> = repositories
            .keys()
            .map(|id| world.state.password_of(id))
            .collect();
        (repositories.len(), passwords.len())
    };
    let mut world = start();
    run(&mut world, "work a periodic stored=1Gi used=1Mi; work a periodic");
    assert_eq!(count(&world), (2, 1));
    lose_and_rescue(&mut world);
    assert_eq!(count(&world), (3, 1));

    // The log does not know that this agent has ever had the home.
    let id = saves(&world).id;
    run(&mut world, &format!("has-home c {id} s admin demo"));
    let repositories = world.state.repositories().clone();
    let agent = "c".parse().unwrap();
    assert!(
        repositories
            .keys()
            .all(|id| world.state.readable_repository(&agent, id).is_none())
    );

    run(
        &mut world,
        "stop s command=c2; obey b; user bob; assign-home demo to=bob; work b",
    );
    assert_eq!(count(&world), (4, 2));
}

/// A revert after the assignment brought back files that the operator had not checked.
#[test]
fn no_snapshot_crosses_the_lock_of_a_template() {
    let mut world = start();
    run(
        &mut world,
        "stop s command=c2; obey a; assign-home demo to=admin; template demo no-exec",
    );
    let output = world.step("assign-home demo to=admin");
    assert!(output.contains("rejected WrongState: the snapshots"), "{output}");
}

#[test]
fn new_repositories_do_not_avoid_the_quota_of_the_store() {
    let mut world = start();
    run(&mut world, "quota admin disk=1Gi");
    let prepare = format!("prepare-save a {}", saves(&world).id);
    let has_room = |n: &u32| {
        run(
            &mut world,
            &format!("save-home demo snapshot=n{n}; work a stored=1Gi; {prepare}"),
        );
        !is_over_quota(&world)
    };
    assert_eq!((0..20).take_while(has_room).count(), 9);
}

#[test]
fn large_home_does_not_raise_the_quota_of_the_store() {
    let mut world = start();
    let id = saves(&world).id;
    run(
        &mut world,
        &format!("work a periodic stored=2Gi; stop s command=c2; obey a; home-size a {id} 8589934592"),
    );
    run(&mut world, "quota admin disk=64Mi");
    assert!(is_over_quota(&world));
}

#[test]
fn repository_of_a_deleted_home_counts_for_the_owner_of_its_copy() {
    let mut world = start();
    let (id, original) = (
        saves(&world).history.repository.clone().unwrap(),
        saves(&world).id,
    );
    run(
        &mut world,
        "stop s command=c2; obey a; work a; user bob; copy-home demo copy; assign-home copy to=bob",
    );
    let payer = |world: &World| world.state.repository(&id).unwrap().payer;
    let owner = world.state.home(&original).unwrap().user_id;
    assert_eq!(payer(&world), owner);
    run(&mut world, "delete-home demo; obey a");
    assert_ne!(payer(&world), owner);
    run(&mut world, "assign-home copy user=bob to=admin");
    assert_eq!(payer(&world), owner);
}

fn is_over_quota(world: &World) -> bool {
    let current = world
        .state
        .repository(saves(world).history.repository.as_ref().unwrap());
    world.state.is_at_store_quota(current.unwrap().payer)
}

/// Runs the session `s` on the first of three agents. Its home `demo` has the snapshot `first`.
pub(super) fn start() -> World {
    start_with("replace")
}

pub(super) fn start_with(kind: &str) -> World {
    let mut world = World::default();
    run(&mut world, "init; admit 1; store 1");
    for id in super::AGENTS {
        run(
            &mut world,
            &format!("agent {id} machine={id} host-timeout=1h; connect {id} boot=1"),
        );
    }
    run(
        &mut world,
        &format!(
            "create s command=c1 template=demo {kind} persistent; obey a; save-home demo snapshot=first; work a"
        ),
    );
    world
}

/// Returns the report of a save that the writer begins now.
fn save_now(world: &World, last: bool) -> Operation {
    let (saves, save) = (saves(world), "f".repeat(64).parse().unwrap());
    Operation::ReportJob(ReportJob {
        agent: saves.writer.clone(),
        home: saves.id,
        ticket: world.state.revision(),
        repository: saves.history.repository.clone(),
        size: None,
        origin: regent_types::Revision(0),
        upload: saves
            .history
            .repository
            .as_ref()
            .map(|id| crate::harness::step::upload(&world.state, id)),
        result: JobResult::Saved {
            save,
            bytes: 1,
            used: 1,
            exact: true,
            last,
            recent: true,
            read_errors: false,
            changing: String::new(),
            skipped: None,
        },
    })
}

fn lose_and_rescue(world: &mut World) {
    let id = saves(world).writer.clone();
    run(world, &format!("disconnect {id}; lost {id}"));
    let next = target(world).to_owned();
    run(
        world,
        &format!(
            "work {next}; obey {next}; connect {id}; obey {id}; work {id} changed; work {id}; work {id}"
        ),
    );
}

pub(super) fn settle(world: &mut World) {
    for id in super::AGENTS.repeat(6) {
        run(world, &format!("timers; obey {id}; work {id}"));
    }
}

#[track_caller]
pub(super) fn run(world: &mut World, steps: &str) {
    for step in steps.split("; ") {
        let output = world.step(step);
        assert!(!output.contains(" rejected "), "{step}: {output}");
    }
}

pub(super) fn saves(world: &World) -> &Saves {
    world.state.all_saves().values().next().unwrap()
}

fn target(world: &World) -> &str {
    saves(world).target().map_or("", |target| target.agent.as_str())
}

#[test]
fn sessions_wait_ten_minutes_after_an_announced_shutdown() {
    let mut world = start();
    run(
        &mut world,
        "agent a machine=a host-timeout=1m; shutting-down a; disconnect a; advance 9m; timers",
    );
    // The agent registers before it connects.
    run(&mut world, "agent a machine=a host-timeout=1m; timers");
    assert!(saves(&world).target().is_none());
    run(&mut world, "advance 1m; timers");
    assert_eq!(target(&world), "b");
}
