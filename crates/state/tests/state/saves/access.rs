//! Agents and users reach only the homes that they may use.

use super::moves::{run, saves, start};
use crate::harness::world::World;

/// Regression: an agent claimed a temporary home by reporting its id under another name.
#[test]
fn agent_cannot_claim_the_home_of_another_session() {
    for kind in ["", "replace"] {
        let mut world = start();
        run(
            &mut world,
            &format!("create t command=c2 template=demo {kind}; obey a; obey b"),
        );
        let id = world
            .state
            .session(&"t".parse().unwrap())
            .unwrap()
            .home
            .id()
            .unwrap();
        let before = world.state.homes().clone();
        run(&mut world, &format!("has-home c {id} other admin demo"));
        assert_eq!(*world.state.homes(), before);
    }
}

/// Regression: a new machine got the homes of a deleted agent by choosing its name.
#[test]
fn reused_name_needs_a_token_for_that_agent() {
    let mut world = start();
    run(
        &mut world,
        "disconnect a; delete-agent a force; token any join=a* ttl=1h",
    );
    assert!(
        world
            .step("enrol e1 agent=a token=any")
            .contains("still has homes")
    );
    run(&mut world, "token one join=a ttl=1h; enrol e2 agent=a token=one");
}

/// Regression: the host timeout moved the home to an agent where its owner could read it.
#[test]
fn only_an_operator_frees_a_home_on_a_forbidden_agent() {
    let mut world = start();
    run(&mut world, "user alice; end-session s command=c2; obey a; work a");
    run(
        &mut world,
        "assign-home demo to=alice; agent a machine=a host-timeout=1h users=admin",
    );
    run(&mut world, "disconnect a; advance 2h; timers");
    let copy = "as=alice copy-home demo mine user=alice";
    let refusal = world.step(copy);
    assert!(refusal.contains("may no longer use agent a"), "{refusal}");
    run(&mut world, &format!("drain a; {copy}"));
}

/// Regression: a stolen token of a user destroyed a home with all its saves within seconds.
#[test]
fn only_an_admin_erases_a_saved_home_or_its_history() {
    let mut world = start();
    run(
        &mut world,
        "user alice; user olga role=operator; stop s command=c2; obey a; work a",
    );
    run(&mut world, "assign-home demo to=alice");
    let id = saves(&world).id;
    let automatic = saves(&world).history.automatic[0].name.clone();
    let assert_refused = |world: &mut World, request: &str| {
        for caller in ["alice", "olga"] {
            let answer = world.step(&format!("as={caller} {request} user=alice"));
            assert!(answer.contains("requires the role admin"), "{request}: {answer}");
        }
    };

    assert_refused(&mut world, &format!("delete-snapshot demo {automatic}"));
    assert_refused(&mut world, "delete-home demo");
    run(&mut world, "as=alice trash-home demo user=alice");
    assert_refused(&mut world, &format!("delete-home demo~{id}"));

    run(&mut world, &format!("delete-home demo~{id}"));
    assert!(world.state.saves(&id).is_none());
}

#[test]
fn saved_home_that_a_session_left_behind_goes_to_the_trash() {
    let mut world = start();
    run(
        &mut world,
        "cordon b; cordon c; create t command=c2 template=demo replace; obey a; work a periodic",
    );
    let id = world
        .state
        .session(&"t".parse().unwrap())
        .unwrap()
        .home
        .id()
        .unwrap();
    run(&mut world, "restart t command=c3 empty-home; obey a; obey a");

    run(&mut world, &format!("trash-home t~{id}; advance 167h; prune"));
    run(&mut world, &format!("undelete-home t~{id} name=back"));
    assert!(world.state.saves(&id).unwrap().restore_point().is_some());
}

/// Regression: the request that promises the trash erased the saved home of a deleted user.
#[test]
fn saved_home_without_an_owner_is_erased_only_on_purpose() {
    let mut world = start();
    run(&mut world, "user alice; stop s command=c2; obey a; work a");
    run(&mut world, "assign-home demo to=alice; delete-user alice");
    let id = saves(&world).id;

    let refusal = world.step(&format!("trash-home demo~{id}"));
    assert!(refusal.contains("--now"), "{refusal}");
    assert!(world.state.saves(&id).is_some());

    run(&mut world, &format!("delete-home demo~{id}"));
    assert!(world.state.saves(&id).is_none());
}
