//! Agents and users reach only the homes that they may use.

use super::moves::{run, start};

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
