//! The save that a home gets after a loss, and the earlier ones that its owner can reach.

use super::moves::{run, saves, settle, start};
use crate::harness::world::World;

/// D6: one busy file sent the whole home back to its first save.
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
fn save_that_lacks_a_file_allows_no_move_or_revert() {
    for request in [
        "revert-home demo first",
        "drain a; timers; work a; work b; timers",
    ] {
        let mut world = start();
        run(
            &mut world,
            &format!("{request}; obey a; work a skipped=device; work b"),
        );
        assert!(world.step("obey a").contains("uses home"), "{request}");
        assert!(saves(&world).restore_point().unwrap().is_partial);
        assert!(world.state.lack_of_protection(saves(&world)).is_some());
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
