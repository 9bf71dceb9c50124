//! Rules of mirrors that concern their cost or their timing, which the model does not check.

use regent_state::operation::{MirrorResult, ReportMirror};
use regent_state::{Caller, MirrorJob, Operation};
use regent_types::NodeId;

use super::moves::{run, start};
use crate::harness::world::World;

#[test]
fn reboot_copies_nothing_but_a_long_outage_does() {
    let mut world = mirrored();
    run(
        &mut world,
        "admit 3; store 3 machine=m3; store 2 machine=m2 problem=off; advance 9m",
    );
    assert_eq!(repair(&mut world), "store-1 store-2");
    assert_eq!(tolerance(&world), Some(0));
    run(&mut world, "work a periodic; advance 1m");
    assert_eq!(repair(&mut world), "store-1 store-2 store-3");
    assert_eq!(tolerance(&world), Some(1));
    run(&mut world, "store 2 machine=m2");
    assert_eq!(repair(&mut world), "store-1 store-3");
}

#[test]
fn store_that_moves_to_the_same_machine_gets_a_successor() {
    let mut world = mirrored();
    run(&mut world, "admit 3; store 3 machine=m3; store 2 machine=m1");
    assert_eq!(tolerance(&world), Some(0));
    assert!(repair(&mut world).ends_with("store-3"));
    assert_eq!(tolerance(&world), Some(1));
}

/// Regression: the second copy stayed with a store whose room others had taken, although a new machine was empty.
#[test]
fn copy_without_room_goes_to_another_store() {
    // The log's figure for the second disk is just enough, so the real one may not be.
    for free in ["2500Mi", "3100Mi"] {
        let mut world = start();
        run(&mut world, "store 1 machine=m1; work a periodic stored=1Gi");
        run(
            &mut world,
            "admit 2; store 2 machine=m2 free=5Gi size=10Gi; review-repositories",
        );
        run(
            &mut world,
            &format!("store 2 machine=m2 free={free} size=10Gi; review-repositories"),
        );
        assert_eq!(stores(&world), "store-1 store-2");

        run(
            &mut world,
            "admit 3; store 3 machine=m3 free=9Gi size=10Gi; review-repositories",
        );
        assert_eq!(stores(&world), "store-1 store-2 store-3", "{free}");
        // If both copies succeed after all, one is deleted.
        assert_eq!(repair(&mut world).split(' ').count(), 2);
        assert_eq!(tolerance(&world), Some(1));
    }
}

#[test]
fn copy_with_room_stays_in_its_store() {
    let mut world = start();
    run(&mut world, "store 1 machine=m1; work a periodic stored=1Gi");
    run(
        &mut world,
        "admit 2; store 2 machine=m2 free=4Gi size=10Gi; review-repositories",
    );
    run(
        &mut world,
        "admit 3; store 3 machine=m3 free=9Gi size=10Gi; review-repositories",
    );
    assert_eq!(stores(&world), "store-1 store-2");
}

#[test]
fn bucket_takes_over_from_folders() {
    let mut world = mirrored();
    run(&mut world, "admit 3; store 3 bucket");
    assert_eq!(repair(&mut world), "store-3");
    assert_eq!(tolerance(&world), None);
}

#[test]
fn removal_keeps_the_last_copy() {
    let mut world = mirrored();
    run(
        &mut world,
        "store 2 machine=m2 full; work a periodic; retire-member 1",
    );
    assert!(world.step("retire-member 1").contains("has the last copy"));
    run(&mut world, "store 2 machine=m2");
    assert!(!world.step("retire-member 1").contains("member.removed"));
    repair(&mut world);
    assert!(world.step("retire-member 1").contains("member.removed"));
}

/// Returns a cluster whose only repository is in the stores 1 and 2.
pub(super) fn mirrored() -> World {
    let mut world = start();
    run(&mut world, "store 1 machine=m1; admit 2; store 2 machine=m2");
    repair(&mut world);
    assert_eq!(tolerance(&world), Some(1));
    world
}

/// Lets all jobs of stores succeed. Returns the stores of all repositories.
pub(super) fn repair(world: &mut World) -> String {
    for _ in 0..4 {
        run(world, "review-repositories");
        let state = world.state.clone();
        for (_, store) in state.stores().filter(|(_, store)| store.problem.is_none()) {
            for repository in state.repositories().values() {
                let result = match state.mirror_job(repository, store, world.cluster_now()) {
                    None => continue,
                    Some(MirrorJob::Fill { head, .. }) => MirrorResult::Filled(head),
                    Some(MirrorJob::Check(_)) => MirrorResult::Checked,
                    Some(MirrorJob::Delete) => MirrorResult::Deleted(Vec::new()),
                };
                world.caller = Caller::Node(NodeId(1));
                world.apply(Operation::ReportMirror(ReportMirror {
                    repository: repository.id.clone(),
                    store: store.id.clone(),
                    ticket: state.revision(),
                    result,
                }));
            }
        }
    }
    stores(world)
}

/// Returns the stores of all repositories.
fn stores(world: &World) -> String {
    let stores = world
        .state
        .repositories()
        .values()
        .flat_map(|one| one.mirrors.keys());
    stores.map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

pub(super) fn tolerance(world: &World) -> Option<usize> {
    world.state.store_map(world.cluster_now()).failure_tolerance()
}
