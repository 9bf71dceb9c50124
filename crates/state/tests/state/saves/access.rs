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
