//! Rules of a restore that the model does not reach: owners, names, deletions, and stores that were given up.

use std::collections::{BTreeMap, BTreeSet};

use regent_state::operation::{MirrorResult, ReportMirror};
use regent_state::record::{Head, HomeState, SnapshotKind};
use regent_state::{Caller, Manifest, ManifestJob, Operation, State};
use regent_types::{HomeId, NodeId};

use super::moves::{run, saves, start};
use crate::harness::world::World;

/// The manifests and tombstones of one store.
pub(super) type Manifests = BTreeMap<HomeId, Manifest>;

const END: &str = "stop s command=c2; obey a; work a";

#[test]
fn later_owner_wins_and_the_session_of_the_backup_ends() {
    let mut past = Past::new(&format!("{END}; assign-home demo to=bob"));
    assert!(past.world.step("delete-home demo").contains("waits for stores"));
    past.read_both();
    assert_eq!(past.homes(), ["demo of bob"]);
    assert!(
        past.world
            .state
            .sessions()
            .values()
            .all(|session| session.state.is_final())
    );
}

#[test]
fn new_user_of_the_same_name_gets_no_home_and_no_timer_deletes_it() {
    let mut past = Past::new(&format!("{END}; user eve; assign-home demo to=eve"));
    run(&mut past.world, "user eve");
    past.read_both();
    run(&mut past.world, "advance 9000h; prune");
    let home = past.world.state.home(&saves(&past.world).id).unwrap();
    assert_eq!((home.state, home.user_id), (HomeState::Unknown, None));
}

/// Regression: an operator could take such a home, although its user was deleted.
#[test]
fn only_admins_access_a_home_that_only_its_agent_knows() {
    let mut world = start();
    run(
        &mut world,
        "user bob; user olga role=operator; has-home a 3 old bob demo; delete-user bob",
    );
    for step in [
        "read-home old~3 user=bob",
        "delete-home old~3 user=bob",
        "assign-home old~3 user=bob to=olga name=found",
    ] {
        let output = world.step(&format!("{step} as=olga"));
        assert!(output.contains("requires the role admin"), "{step}: {output}");
    }
    run(&mut world, "assign-home old~3 user=bob to=olga name=found");
}

/// Regression: an agent was retired without a warning, together with the only copy of a home.
#[test]
fn unknown_home_blocks_the_deletion_of_its_agent() {
    let mut world = start();
    run(&mut world, "has-home b 3 old admin demo");
    let output = world.step("delete-agent b");
    assert!(output.contains("has 1 unknown homes"), "{output}");
    run(&mut world, "delete-home old~3; delete-agent b");
}

/// Regression: the home became unknown, so that operators could read it.
#[test]
fn new_user_of_the_same_name_does_not_stop_the_expiry() {
    for last_step in ["timers", "trash-home demo user=eve"] {
        let mut past = Past::new(&format!(
            "{END}; user eve; assign-home demo to=eve; {last_step}; delete-user eve"
        ));
        run(&mut past.world, "user eve");
        past.read_both();
        past.assert_closed_to_operators(1);
        let home = past.world.state.home(&saves(&past.world).id).unwrap();
        assert!(home.kept_until().is_some(), "{:?}", home.state);
    }
}

#[test]
fn deletion_of_a_user_holds_against_a_store_that_is_read_later() {
    for (step, homes) in [("timers", 1), ("give-up-store store-2", 2)] {
        let common = format!("{END}; assign-home demo to=bob");
        let mut past = Past::after(&common, "assign-home demo user=bob to=bob");
        sync(&mut past.world, &mut past.old);
        run(
            &mut past.world,
            &format!("store-read store-1; delete-user bob; {step}"),
        );
        sync(&mut past.world, &mut past.new);
        past.assert_closed_to_operators(homes);
    }
}

#[test]
fn returned_temporary_home_has_one_session_and_no_expiry() {
    let mut world = World::default();
    run(
        &mut world,
        "init; admit 1; store 1; agent a machine=a; connect a; user bob",
    );
    run(
        &mut world,
        "create s command=c1 template=demo replace user=bob; obey a; work a periodic",
    );
    run(&mut world, "report a s failed exit=3; obey a; work a");
    let backup = world.state.clone();
    let id = saves(&world).id;
    run(&mut world, "delete-user bob");
    let mut stored = Manifests::new();
    sync(&mut world, &mut stored);
    world.restore(&backup);
    sync(&mut world, &mut stored);
    run(&mut world, "store-read store-1; timers; connect a");
    let restored = world.state.clone();

    run(&mut world, "restart s command=c2 empty-home");
    assert_eq!(world.state.home(&id).unwrap().state, HomeState::Persistent);

    world.state = restored;
    run(
        &mut world,
        &format!("create t command=c3 template=demo user=bob home=s~{id}"),
    );
    let output = world.step("create s command=c4 template=demo user=bob named");
    assert!(
        output.contains(" rejected ") && output.contains("session t"),
        "{output}"
    );
}

#[test]
fn restored_user_finds_her_trash() {
    let common = format!("{END}; assign-home demo to=bob");
    let mut past = Past::after(&common, "trash-home demo user=bob; delete-user bob");
    past.read_both();
    run(&mut past.world, "undelete-home demo user=bob");
    assert_eq!(past.homes(), ["demo of bob"]);
}

#[test]
fn home_that_has_left_the_trash_does_not_return_there() {
    let mut world = start();
    run(&mut world, &format!("{END}; user bob"));
    let backup = world.state.clone();
    let id = saves(&world).id;
    run(
        &mut world,
        &format!("trash-home demo; assign-home demo~{id} to=bob; delete-user bob"),
    );
    let mut stored = Manifests::new();
    sync(&mut world, &mut stored);

    world.restore(&backup);
    sync(&mut world, &mut stored);
    let home = world.state.home(&id).unwrap();
    assert_eq!((home.user.as_str(), home.state), ("bob", HomeState::Persistent));
}

#[test]
fn home_of_a_deleted_user_continues_to_expire() {
    let common = format!("{END}; user eve; assign-home demo to=eve; delete-user eve");
    let mut past = Past::after(&common, "advance 700h; prune");
    past.read_both();
    run(&mut past.world, "advance 700h; prune");
    assert_eq!(past.homes().len(), 1);
    run(&mut past.world, "advance 30h; prune");
    assert!(past.homes().is_empty());
}

#[test]
fn deleted_home_stays_deleted_and_its_successor_has_the_name() {
    let again = "create t command=c3 template=demo persistent; obey a; work a periodic";
    for is_reversed in [false, true] {
        let mut past = Past::new(&format!("{END}; delete-home demo; obey a; {again}"));
        if is_reversed {
            std::mem::swap(&mut past.old, &mut past.new);
        }
        past.read_both();
        assert_eq!(past.homes(), ["demo of admin"]);
        assert_eq!(saves(&past.world).history.snapshots, []);
    }
}

#[test]
fn save_of_a_store_that_was_given_up_becomes_a_snapshot() {
    for is_restored_twice in [false, true] {
        let mut past = Past::new("work a periodic");
        past.give_up_the_new_store();
        let current = saves(&past.world).history.latest.clone().unwrap();
        if is_restored_twice {
            run(&mut past.world, "delete-snapshot demo first");
            sync(&mut past.world, &mut past.old);
            past.world.restore(&past.backup);
            past.read_both();
        } else {
            sync(&mut past.world, &mut past.new);
        }
        let history = &saves(&past.world).history;
        let late = history.snapshots.last().unwrap();
        assert_eq!(
            (late.kind, late.save.number),
            (SnapshotKind::Rescued, current.number + 1)
        );
        assert_eq!(history.latest, Some(current));
    }
}

#[test]
fn late_save_of_another_owner_gets_a_home_of_its_own() {
    let mut past = Past::new(&format!("{END}; assign-home demo to=bob"));
    past.give_up_the_new_store();
    let before = saves(&past.world).history.clone();
    sync(&mut past.world, &mut past.new);
    assert_eq!(past.homes(), ["demo of admin", "demo of bob"]);
    assert_eq!(saves(&past.world).history, before);
}

#[test]
fn late_tombstone_deletes_nothing() {
    let mut past = Past::new(&format!("{END}; delete-home demo"));
    past.give_up_the_new_store();
    sync(&mut past.world, &mut past.new);
    assert_eq!(past.homes(), ["demo of admin"]);
}

#[test]
fn late_store_brings_changes_that_needed_no_save() {
    for (common, later, homes, snapshots) in [
        ("timers", "save-home demo snapshot=late", 1, 2),
        ("timers", "assign-home demo to=bob", 2, 1),
        ("trash-home demo", "undelete-home demo", 2, 1),
    ] {
        let mut past = Past::after(&format!("{END}; {common}"), later);
        past.give_up_the_new_store();
        // A third store has written the same records a moment later.
        let mut third = past.new.clone();
        for manifest in third.values_mut() {
            manifest.version.revision.0 += 1;
        }
        sync(&mut past.world, &mut past.new);
        sync(&mut past.world, &mut third);
        assert_eq!(
            (past.homes().len(), saves(&past.world).history.snapshots.len()),
            (homes, snapshots),
            "{later}"
        );
    }
}

#[test]
fn owner_gets_her_home_from_any_backup_that_has_her() {
    let mut world = start();
    let too_old = world.state.clone();
    run(&mut world, &format!("{END}; user eve; assign-home demo to=eve"));
    let right = world.state.clone();
    run(&mut world, "delete-user eve");
    let mut stored = Manifests::new();
    for backup in [too_old, right] {
        sync(&mut world, &mut stored);
        world.restore(&backup);
        sync(&mut world, &mut stored);
        run(&mut world, "store-read store-1");
    }
    let home = world.state.home(&saves(&world).id).unwrap();
    assert_eq!((home.name.as_str(), home.state), ("demo", HomeState::Persistent));
    assert_eq!(
        home.user_id,
        Some(world.state.user(&"eve".parse().unwrap()).unwrap().id)
    );
}

#[test]
fn backup_from_before_the_first_store_gets_the_last_save() {
    let mut world = World::default();
    run(
        &mut world,
        "init; admit 1; agent a machine=a; connect a; create s command=c1 template=demo persistent; obey a",
    );
    let backup = world.state.clone();
    run(&mut world, "store 1; work a periodic");
    let last = saves(&world).history.latest.clone().unwrap();
    let mut stored = Manifests::new();
    sync(&mut world, &mut stored);

    world.restore(&backup);
    run(&mut world, "store 1000 id=store-1");
    sync(&mut world, &mut stored);
    run(&mut world, "store-read store-1");
    assert_eq!(saves(&world).history.latest, Some(last));
    assert!(!world.state.awaits_stores());
}

/// Regression: an off-site copy that was made during saves left homes "damaged in all stores".
#[test]
fn home_gets_the_last_save_that_the_copied_stores_have() {
    for whole in [1, 0] {
        let later_save = "advance 1m; work a periodic";
        let mut past = Past::after(later_save, later_save);
        past.read_both();
        let first = saves(&past.world).history.snapshots[0].save.clone();
        run(&mut past.world, "delete-snapshot demo first");
        let head = Head {
            saves: whole,
            list: None,
        };
        past.world.caller = Caller::Node(NodeId(1));
        let mirrors = past
            .world
            .state
            .repository(&first.repository)
            .unwrap()
            .mirrors
            .clone();
        for store in mirrors.into_keys() {
            past.world
                .apply_quietly(Operation::ReportMirror(ReportMirror {
                    repository: first.repository.clone(),
                    store,
                    ticket: past.world.state.revision(),
                    result: MirrorResult::Behind(head.clone()),
                }))
                .1
                .unwrap();
        }
        run(&mut past.world, "admit 1; store 1; connect b; lost a; timers");

        let saves = saves(&past.world);
        assert_eq!(saves.history.latest, (whole == 1).then_some(first));
        let said =
            (saves.history.notices.first().cloned()).or_else(|| past.world.state.lack_of_protection(saves));
        let expected = ["before the first save", "from the save of"][whole as usize];
        assert!(said.unwrap().contains(expected));
    }
}

/// The timer would have deleted the files under the running program.
#[test]
fn no_session_continues_in_a_home_that_expires() {
    let mut world = World::default();
    run(
        &mut world,
        "init; admit 1; store 1; agent a machine=a; connect a; create s command=c1 template=demo replace; obey a; work a periodic",
    );
    let backup = world.state.clone();
    run(&mut world, "restart s command=c2 empty-home");
    let mut stored = Manifests::new();
    sync(&mut world, &mut stored);
    world.restore(&backup);
    sync(&mut world, &mut stored);
    let home = world.state.saved_home(saves(&world).id).unwrap();
    assert!(home.record.kept_until().is_some() && home.session.is_none());
}

/// A cluster that was just restored. Store 1 has the common steps after the backup, and store 2 all later changes.
struct Past {
    world: World,
    backup: State,
    old: Manifests,
    new: Manifests,
}

impl Past {
    fn new(later_steps: &str) -> Self {
        Self::after("work a periodic", later_steps)
    }

    fn after(common_steps: &str, later_steps: &str) -> Self {
        let mut world = start();
        run(&mut world, "user bob; admit 2; store 2");
        let backup = world.state.clone();
        let mut old = Manifests::new();
        run(&mut world, common_steps);
        sync(&mut world, &mut old);
        let mut new = old.clone();
        run(&mut world, later_steps);
        sync(&mut world, &mut new);
        world.restore(&backup);
        Self {
            world,
            backup,
            old,
            new,
        }
    }

    fn read_both(&mut self) {
        for step in ["store-read store-1", "store-read store-2", "timers"] {
            sync(&mut self.world, &mut self.old);
            sync(&mut self.world, &mut self.new);
            run(&mut self.world, step);
        }
    }

    fn give_up_the_new_store(&mut self) {
        sync(&mut self.world, &mut self.old);
        run(&mut self.world, "store-read store-1; give-up-store store-2");
    }

    /// Asserts the number of homes, and that an operator can read none of them.
    #[track_caller]
    fn assert_closed_to_operators(&mut self, count: usize) {
        run(&mut self.world, "user olga role=operator");
        let homes = self.world.state.homes().clone();
        assert_eq!(homes.len(), count);
        for home in homes.values() {
            let output = self
                .world
                .step(&format!("read-home {} user={} as=olga", home.name, home.user));
            assert!(output.contains("requires the role admin"), "{output}");
        }
    }

    fn homes(&self) -> Vec<String> {
        let homes = self
            .world
            .state
            .homes()
            .values()
            .filter(|home| home.state != HomeState::Deleting);
        homes
            .map(|home| format!("{} of {}", home.name, home.user))
            .collect()
    }
}

/// Runs the jobs of a store until none is left. Newer homes come first, which is the harder order for names.
pub(super) fn sync(world: &mut World, stored: &mut Manifests) {
    let homes: BTreeSet<_> = stored
        .keys()
        .chain(world.state.all_saves().keys())
        .copied()
        .collect();
    for id in homes.into_iter().rev() {
        if let Some(ManifestJob::Adopt(manifest)) = world.state.manifest_job(id, stored.get(&id)) {
            world.caller = Caller::Node(NodeId(1));
            world.apply(Operation::AdoptManifest(manifest));
        }
        if let Some(ManifestJob::Write(manifest)) = world.state.manifest_job(id, stored.get(&id)) {
            stored.insert(id, manifest);
        }
        assert_eq!(world.state.manifest_job(id, stored.get(&id)), None);
    }
}
