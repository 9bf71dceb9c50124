//! No removal, reused name or restore widens a right.

use regent_state::{KeptTokens, Permission, RestoreOptions, policy};

use crate::harness::script::{play, two_machines};
use crate::harness::world::World;

fn may_export(world: &World) -> bool {
    let state = &world.state;
    let alice = state
        .identity(&"alice".parse().unwrap(), world.cluster_now())
        .unwrap();
    let home = state.homes().values().next().unwrap();
    policy::may(state, &alice, Permission::ExportHome(home))
}

/// Regression: an open template with the name of a deleted one gave a former user her bound home and her session back.
#[test]
fn successor_of_a_template_gets_nothing_of_it() {
    for successor in ["template t", "template t users=alice"] {
        let mut world = two_machines();
        play(
            &mut world,
            "template t users=alice
             create kept template=t user=alice as=alice persistent
             create temporary template=t user=alice as=alice
             obey a",
        );
        assert!(may_export(&world));
        play(
            &mut world,
            &format!("template t users=\ndelete-template t\n{successor}"),
        );
        assert!(!may_export(&world));
        play(
            &mut world,
            "rights alice kept -> [read]
             update kept as=alice -> was created anew
             stop kept
             end-session temporary
             obey a
             create next template=t user=alice as=alice persistent -> belongs to a deleted template
             create temporary named template=t user=alice as=alice -> still has files
             assign-home t user=alice to=alice
             create next template=t user=alice as=alice persistent",
        );
        assert!(may_export(&world));
    }
}

/// Regression: a deleted operator logged in with her old password.
#[test]
fn nobody_logs_in_until_the_accounts_of_a_backup_are_confirmed() {
    let mut world = two_machines();
    play(&mut world, "provider corp");
    let restore = |world: &mut World, is_backup| {
        let plan = RestoreOptions {
            kept_tokens: KeptTokens::OfAgents,
            is_backup,
            ..crate::restored::plan(world.now)
        };
        world.state = world
            .state
            .restored_as(&crate::restored::successor(), &plan)
            .unwrap();
        *world = World::on(world);
    };
    restore(&mut world, true);
    assert_eq!(
        world.step("tokens"),
        "token agent-a\ntoken agent-b\ntoken fresh\n"
    );
    // A recovery of the restored cluster confirms nothing.
    restore(&mut world, false);
    play(
        &mut world,
        "token t1 user=alice login=hash-1 -> confirm-accounts
         sign-in corp t2 -> confirm-accounts
         confirm-accounts as=agent-a -> requires the role admin
         confirm-accounts as=fresh -> cluster.accounts_confirmed
         token t1 user=alice login=hash-1
         sign-in corp t2",
    );
}

/// Regression: after a restore, any agent could add a snapshot to any home.
#[test]
fn agent_that_never_had_a_home_cannot_claim_it_after_a_restore() {
    let mut world = two_machines();
    play(&mut world, "create s persistent\nobey a\nsave-home demo\nwork a");
    let id = *world.state.homes().keys().next().unwrap();
    world.restore(&world.state.clone());
    play(
        &mut world,
        &format!("connect b boot=1 sessions=\nhas-home b {id} s admin demo"),
    );
    assert!(world.state.saves(&id).unwrap().old_copies.is_empty());
}
