//! A name that a browser has opened stays with its user.

use regent_state::limits::MAX_ORIGINS_EACH;

use crate::harness::script::play;
use crate::harness::world::World;

fn world() -> World {
    let mut world = World::new();
    play(&mut world, "init\nuser alice\nuser bob");
    world
}

/// Creates a session of Alice, opens it, and deletes it. Returns the result of opening.
fn visit(world: &mut World, name: &str) -> String {
    let create = format!("create {name} command=start-{name} named queue as=alice user=alice");
    assert!(world.step(&create).contains(" ok "));
    let opened = world.step(&format!("access {name} link as=alice"));
    world.step(&format!("stop {name} command=stop-{name} as=alice"));
    opened
}

fn may_create(world: &World, user: &str, name: &str) -> bool {
    let create = format!("create {name} command=again named queue as={user} user={user}");
    World::on(world).step(&create).contains(" ok ")
}

/// Regression: a colleague took the name of a deleted session, and read the unsaved text of its editor from the browser.
#[test]
fn opened_name_is_free_only_after_its_user_is_deleted() {
    let mut world = world();
    visit(&mut world, "lab");
    play(
        &mut world,
        "create job command=job named queue as=alice user=alice\nstop job command=end as=alice",
    );
    assert!(may_create(&world, "bob", "job"));
    assert!(!may_create(&world, "bob", "lab"));

    play(&mut world, "advance 48h\nprune");
    assert!(world.state.sessions().is_empty());
    assert!(!may_create(&world, "bob", "lab"));
    assert!(may_create(&world, "alice", "lab"));

    play(&mut world, "delete-user alice");
    assert!(may_create(&world, "bob", "lab"));
}

/// Otherwise a user could leave a script under a likely name, and then free that name.
#[test]
fn limit_frees_only_generated_names() {
    let mut world = world();
    world.is_unchecked = true;
    visit(&mut world, "lab");
    visit(&mut world, "alice-demo-0123abcd");
    for number in 2..=MAX_ORIGINS_EACH {
        assert!(visit(&mut world, &format!("n{number}")).contains(" ok "));
    }
    assert!(may_create(&world, "bob", "alice-demo-0123abcd"));
    assert!(visit(&mut world, "another").contains("use one of them again"));
    assert!(!may_create(&world, "bob", "lab"));
}
