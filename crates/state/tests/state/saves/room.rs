//! Rules for quotas, rotations and the exceptions of the failure tolerance.

use regent_state::record::{Disk, Repository, Saves};
use regent_state::{Coverage, Rekeying};
use regent_types::StoreId;

use super::mirrors::{mirrored, repair, tolerance};
use super::moves::{run, saves, start};
use crate::harness::world::World;

#[test]
fn only_faults_of_the_cluster_lower_the_tolerance() {
    for (steps, coverage, machines) in [
        ("work a periodic error=timeout", Coverage::Covered, 1),
        (
            "work a periodic error=timeout; work a periodic behind",
            Coverage::Failing,
            0,
        ),
        ("disconnect a; advance 10m", Coverage::Failing, 0),
        ("work a periodic behind", Coverage::Excepted, 1),
        ("work a periodic skipped=data.mdb", Coverage::Excepted, 1),
        (
            "work a periodic stored=10Gi; quota admin disk=1Gi; work a periodic error=quota; work a periodic behind",
            Coverage::Excepted,
            1,
        ),
    ] {
        let mut world = mirrored();
        run(&mut world, steps);
        repair(&mut world);
        let found = world.state.coverage(saves(&world), world.cluster_now());
        assert_eq!((found, tolerance(&world)), (coverage, Some(machines)), "{steps}");
    }
}

/// Regression: one agent reported a petabyte, and so erased the history of its user's other homes.
#[test]
fn home_at_the_quota_gives_up_only_its_own_old_history() {
    let mut world = with_second_home();
    for _ in 0..3 {
        run(
            &mut world,
            "work a periodic stored=8Mi used=1Mi; work b periodic stored=8Mi used=1Mi; advance 20h",
        );
    }
    let lengths = |world: &World| homes(world).map(|saves| saves.history.automatic.len());
    run(
        &mut world,
        "quota admin disk=1Gi; work a periodic stored=20Gi used=1Mi",
    );
    let [large, small] = lengths(&world);
    for _ in 0..4 {
        run(
            &mut world,
            "work a periodic error=quota; work b periodic error=quota",
        );
        repair(&mut world);
    }
    // One repository has a snapshot, and two have a save of the last day.
    assert_eq!(lengths(&world), [large - 1, small]);
}

/// Regression: all homes began their uploads at once, and those that did not fit were never saved again.
#[test]
fn rotation_takes_one_home_at_a_time_when_there_is_room() {
    let mut world = with_second_home();
    let rekeying = |world: &World| homes(world).map(|saves| world.state.rekeying(saves));
    run(
        &mut world,
        "work a periodic stored=1Gi; work b periodic stored=1Gi",
    );
    run(
        &mut world,
        "store 1 free=2500Mi size=10Gi; first-keyring; confirm-keyring 1; rotate-keys",
    );
    let before = homes(&world).map(|saves| saves.history.latest.clone().unwrap());
    run(&mut world, "work a periodic; work b periodic");
    assert_eq!(rekeying(&world), [Some(Rekeying::LacksRoom); 2]);
    for (saves, before) in homes(&world).into_iter().zip(before) {
        assert_eq!(saves.history.latest.as_ref().unwrap().number, before.number + 1);
    }

    let first = saves(&world).id;
    run(
        &mut world,
        &format!("store 1 free=5Gi size=10Gi; prepare-save a {first}"),
    );
    assert_eq!(rekeying(&world)[1], Some(Rekeying::Queued));

    // Regression: the second upload began before the disks were reported again, and took the room for a loss.
    run(&mut world, "work a periodic; work b periodic; work a periodic");
    assert_eq!(rekeying(&world), [None, Some(Rekeying::Queued)]);
    run(&mut world, "advance 25000; work b periodic");
    assert_eq!(rekeying(&world), [None; 2]);
}

/// Regression: the files of a failed save counted as garbage, so its retry uploaded them again to a fork.
#[test]
fn failed_upload_causes_no_fork() {
    let mut world = start();
    run(
        &mut world,
        "work a periodic stored=100Mi error=full; work a periodic",
    );
    assert_eq!(world.state.repositories().len(), 1);
}

/// Regression: a first save stayed with the stores that had refused it, although a new machine had room.
#[test]
fn first_save_goes_to_a_store_with_more_room() {
    // The first upload of another home, and a fork.
    for (steps, agent) in [
        (
            "create t command=c2 template=demo home=second agent=b; obey b",
            "b",
        ),
        ("work a periodic stored=8Mi used=1Mi", "a"),
    ] {
        let mut world = start();
        run(&mut world, steps);
        run(
            &mut world,
            &format!("store 1 machine=m1 free=1Gi size=10Gi full; work {agent} periodic error=full"),
        );
        let waiting = without_saves(&world);
        run(&mut world, &format!("work {agent} periodic error=full"));
        assert_eq!(without_saves(&world), waiting);

        run(&mut world, "admit 2; store 2 machine=m2 free=9Gi size=10Gi");
        repair(&mut world);
        run(&mut world, &format!("work {agent} periodic error=timeout"));
        let moved = without_saves(&world);
        assert!(
            moved.mirrors.contains_key(&"store-2".parse::<StoreId>().unwrap()),
            "{steps}"
        );

        // Its own files do not make it leave again.
        run(
            &mut world,
            &format!(
                "work {agent} periodic stored=6Gi error=timeout; store 2 machine=m2 free=3Gi size=10Gi; \
                 admit 3; store 3 machine=m3 free=9Gi size=10Gi; admit 4; store 4 machine=m4 free=9Gi size=10Gi; \
                 work {agent} periodic error=timeout"
            ),
        );
        assert_eq!(without_saves(&world).id, moved.id);
    }
}

/// Regression: after a reboot during a fork, the tolerance stayed 0 on a disk that still took all other saves.
#[test]
fn missed_fork_needs_only_the_room_for_new_changes() {
    let mut world = mirrored();
    run(&mut world, "work a periodic stored=8Mi used=1Mi; work a periodic");
    let latest = saves(&world).history.latest.as_ref().unwrap();
    let fork = world.state.repository(&latest.repository).unwrap();
    let disk = Disk {
        free: 150 << 20,
        size: 1_000 << 20,
    };
    let stores = world.state.store_map(world.cluster_now());
    let has_room = |store: &str| stores.has_room_for_mirror(fork, &store.parse().unwrap(), Some(disk));
    assert!(has_room("store-2") && !has_room("store-3"));
}

/// Returns a cluster with one home on each of the agents `a` and `b`.
fn with_second_home() -> World {
    let mut world = start();
    run(
        &mut world,
        "create t command=c2 template=demo home=second agent=b; obey b; work b periodic",
    );
    world
}

/// Returns the repository that waits for its first save.
fn without_saves(world: &World) -> Repository {
    let mut all = world.state.repositories().values();
    let found = all.find(|one| one.head.saves == 0 && one.delete_at.is_none());
    Repository::clone(found.unwrap())
}

fn homes(world: &World) -> [&Saves; 2] {
    let mut all = world.state.all_saves().values();
    [all.next().unwrap(), all.next().unwrap()]
}
