//! Temporary homes in the trash.

use regent_state::limits::MAX_DISCARDED_EACH;
use regent_state::record::Disk;

use crate::harness::script::{play, two_machines};
use crate::harness::world::World;

/// Runs and deletes a session of Alice whose home has this size.
fn discard(world: &mut World, name: &str, size: &str) {
    for step in [
        &format!("create {name} user=alice as=alice"),
        "obey a",
        &format!("stop {name}"),
        &format!("obey a home-bytes={size}"),
        "advance 1s",
    ] {
        let output = world.step(step);
        assert!(!output.contains("rejected"), "{step}: {output}");
    }
}

fn discarded(world: &World) -> Vec<&str> {
    let homes = world.state.homes().values().filter(|home| home.is_discarded());
    homes.map(|home| home.session.as_str()).collect()
}

/// Regression: the files were erased with their session.
#[test]
fn each_end_moves_a_temporary_home_to_the_trash() {
    for (kind, end) in [
        ("", "stop s"),
        ("", "report a s exited\nstop s"),
        ("", "report a s exited\nadvance 24h\nprune"),
        (
            "",
            "hibernate s\nobey a\ndrain a\ntimers\nobey a\nstop s\nuncordon a",
        ),
        ("", "restart s empty-home\nobey a\nadvance 24h\nprune"),
        ("replace", "work a periodic\nstop s"),
        ("exclusive", "stop s"),
    ] {
        let mut world = two_machines();
        play(
            &mut world,
            &format!("create s user=alice {kind}\nobey a\n{end}\nobey a home-bytes=1Mi"),
        );
        assert_eq!(discarded(&world), ["s"], "{end}");
        assert!(!world.step("commands").contains("remove_home"), "{end}");
        play(
            &mut world,
            "advance 167h
             prune
             undelete-home s user=alice as=alice
             create next user=alice home=s
             obey a -> uses home",
        );
    }
}

#[test]
fn home_is_erased_on_request_if_it_is_empty_or_after_a_week() {
    for (flags, end) in [
        ("temporary", "stop s\nobey a"),
        ("template=scratch", "stop s\nobey a"),
        (
            "template=scratch",
            "report a s exited\nadvance 24h\nprune\nobey a\nobey a",
        ),
        ("", "stop s erase\nobey a"),
        ("", "report a s exited\nstop s erase\nobey a\nobey a"),
        ("", "stop s\nobey a home-bytes=0"),
        (
            "",
            "report a s exited\nstop s\nundelete-home s -> still removing\nobey a home-bytes=0",
        ),
        (
            "",
            "stop s\nobey a home-bytes=1\nadvance 168h\nprune\nobey a -> deletes home",
        ),
    ] {
        play(
            &mut two_machines(),
            &format!(
                r#"template scratch spec={{"persistentHome":false}}
                   create s {flags}
                   obey a
                   {end}
                   undelete-home s -> rejected NotFound"#
            ),
        );
    }
}

#[test]
fn erasing_a_session_keeps_a_persistent_home() {
    play(
        &mut two_machines(),
        "create s persistent\nobey a\nstop s erase\nobey a\nhomes -> persistent",
    );
}

#[test]
fn trash_costs_no_quota_no_store_and_no_place() {
    let mut world = two_machines();
    play(&mut world, "quota alice disk=1Gi");
    discard(&mut world, "s", "1Gi");
    assert_eq!(world.step("work a periodic"), "");
    play(
        &mut world,
        "health a problem=full low-on-disk
         create next user=alice disk=1Gi
         undelete-home s user=alice -> rejected QuotaExceeded",
    );
}

#[test]
fn oldest_homes_give_way_with_a_notice_and_only_once() {
    let mut world = two_machines();
    play(
        &mut world,
        "create kept persistent\nobey a\nstop kept\nobey a\ntrash-home demo",
    );
    for name in ["first", "second", "third"] {
        discard(&mut world, name, "10Mi");
    }
    play(
        &mut world,
        "free-disk a 15Mi -> erased from the trash early, because agent a is short of disk space
         free-disk a 15Mi",
    );
    assert_eq!(discarded(&world), ["third"]);
    play(
        &mut world,
        "obey a\nfree-disk a 100Gi\nobey a\nundelete-home demo",
    );
    assert_eq!(world.state.homes().len(), 1);
}

#[test]
fn trash_gives_way_before_saves_run_short() {
    let mut world = two_machines();
    discard(&mut world, "s", "30Gi");
    let to_free = |free: u64| {
        let disk = Disk {
            free: free << 30,
            size: 100 << 30,
        };
        world.state.bytes_to_free(&"a".parse().unwrap(), 0, Some(disk))
    };
    assert_eq!((to_free(10), to_free(9)), (None, Some(1 << 30)));

    // Its bytes count as room for the homes of a lost machine.
    play(
        &mut world,
        "agent-disk a free=10Gi size=100Gi
         cordon a
         uncordon b
         create big persistent
         obey b
         work b periodic bytes=20Gi",
    );
    assert!(world.state.has_room_for_loss(0));
}

#[test]
fn saved_home_in_the_trash_gives_way_in_a_full_store() {
    play(
        &mut two_machines(),
        "create s replace
         create kept persistent
         obey a
         work a periodic
         stop s
         obey a
         store 1 free=1Gi size=100Gi
         work a periodic
         undelete-home s -> rejected NotFound",
    );
}

#[test]
#[ignore = "slow"]
fn user_displaces_only_her_own_oldest_homes() {
    let mut world = two_machines();
    play(&mut world, "create other\nobey a\nstop other\nobey a");
    world.is_unchecked = true;
    for n in 0..=MAX_DISCARDED_EACH {
        discard(&mut world, &format!("s{n}"), "1");
    }
    let homes = discarded(&world);
    assert_eq!(
        (homes.len(), &homes[..2]),
        (MAX_DISCARDED_EACH + 1, &["other", "s1"][..])
    );
}

/// Regression: the second deletion succeeded, and left the files in the trash.
#[test]
fn repeated_deletion_can_still_erase() {
    for before in ["stop s", "stop s\nobey a home-bytes=1Mi"] {
        let mut world = two_machines();
        discard(&mut world, "s", "1Mi");
        play(
            &mut world,
            &format!("create s user=alice named\nobey a\n{before}\nstop s erase"),
        );
        play(&mut world, "obey a home-bytes=1Mi\nobey a");
        assert_eq!(discarded(&world), ["s"], "only that of the earlier session stays");
        assert_eq!(world.state.homes().len(), 1);
    }
}
