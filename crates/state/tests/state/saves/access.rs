//! Agents and users reach only the homes that they may use.

use super::moves::{run, start};

/// D14: an agent claimed a temporary home by reporting its id under another name.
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

/// D15: a new machine got the homes of a deleted agent by choosing its name.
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
