//! One budget limits the memory of all records. At the budget, only growth is refused.

use regent_state::RecordKind;
use regent_state::limits::{DEFAULT_BUDGET, MIN_BUDGET};

use crate::harness::script::{play, two_machines};
use crate::harness::world::{World, decode};

const FULL: &str = "the cluster is full";

fn text(bytes: usize) -> String {
    "1".repeat(bytes)
}

/// Returns a cluster that commands for the offline agent `away` have filled.
fn full() -> World {
    let mut world = two_machines();
    world.is_unchecked = true;
    play(
        &mut world,
        "create s command=start user=alice tags=one,two persistent
         obey a
         agent away region=far
         command running agent=a
         budget 16Mi",
    );
    let refusal = (0..40)
        .map(|n| world.step(&format!("command c{n} agent=away payload={}", text(500_000))))
        .find(|output| output.contains(FULL));
    assert!(
        refusal
            .unwrap()
            .contains("16 MiB; the largest table is `command`")
    );
    assert!((MIN_BUDGET..MIN_BUDGET + 600_000).contains(&world.state.bytes()));
    world
}

/// Returns a request that adds to a table and is refused at the budget, or else what limits the table. A new table does not compile
/// without a line here.
fn growth_of(kind: RecordKind) -> Result<&'static str, &'static str> {
    match kind {
        RecordKind::User => Ok("user bob"),
        RecordKind::Token => Ok("token t user=alice as=alice"),
        RecordKind::Template => Ok("template new"),
        RecordKind::Agent => Ok("agent new"),
        RecordKind::Command => Ok("command new agent=away"),
        RecordKind::LeasePrefix => Ok("reserve jobs/ user:alice"),
        RecordKind::Provider => Ok("provider new issuer=a"),
        RecordKind::Secret => Ok("secret key value=new"),
        RecordKind::Rollout | RecordKind::Recipient => Ok("rollout new labels= region=far"),
        // The others begin with a session.
        RecordKind::Session
        | RecordKind::Home
        | RecordKind::Saves
        | RecordKind::Repository
        | RecordKind::Origin => Ok("create new user=alice persistent home=new"),
        RecordKind::Cluster | RecordKind::Restored => Err("one record"),
        RecordKind::Member => Err("one for each node"),
        RecordKind::Lease => Err("MAX_LEASES"),
        RecordKind::Candidate => Err("MAX_CANDIDACIES"),
    }
}

#[test]
fn no_table_grows_beyond_the_budget() {
    let mut world = full();
    for &kind in RecordKind::ALL {
        let Ok(step) = growth_of(kind) else { continue };
        let size = |world: &World| {
            world
                .state
                .bytes_by_table()
                .find(|(noun, _)| *noun == kind.noun())
        };
        let before = size(&world);
        let output = world.step(step);
        assert!(output.contains(FULL), "{step}: {output}");
        assert_eq!(size(&world), before, "{step}");
    }
    play(&mut world, "patch s tags=one,two,three -> the cluster is full");
    world.state.check().unwrap();
}

#[test]
fn all_but_growth_works_at_the_budget() {
    let mut world = full();
    play(
        &mut world,
        "patch s tags=one
         acquire job holder=me ttl=5s
         campaign job candidate=next holder=you ttl=5s
         token repair user=admin
         report a s running generation=1 reason=fine
         hibernate s command=pause
         obey a
         disconnect b
         connect b boot=1 sessions=
         stop s command=end
         cancel c0
         delete-command c0
         cancel c1
         delete-command c1
         user bob",
    );
}

#[test]
fn lower_budget_deletes_nothing_and_survives_a_snapshot() {
    let mut world = full();
    play(
        &mut world,
        "budget 1Mi -> must be at least 16Mi\n budget 1Gi as=alice -> Forbidden\n budget 1Gi",
    );
    for n in 0..10 {
        world.step(&format!("command more{n} agent=away payload={}", text(500_000)));
    }
    let commands = world.state.commands().clone();
    play(&mut world, "budget 16Mi\n advance 5m\n prune");
    assert!(*world.state.commands() == commands);
    assert!(world.state.snapshot_cost() > 100 * world.state.record_count());

    let restored = decode(&world.state.encode_chunks().collect::<Vec<_>>());
    assert_eq!(
        (restored.budget(), restored.bytes()),
        (MIN_BUDGET, world.state.bytes())
    );
}

/// Thousands of small commands could each bring a result of the largest size.
#[test]
fn results_can_exceed_the_budget_only_by_a_reserve() {
    let mut world = full();
    world.step("budget 1Gi");
    for n in 0..6 {
        play(&mut world, &format!("command r{n} agent=a"));
    }
    play(&mut world, "budget 16Mi\n complete running");
    for n in 0..6 {
        world.step(&format!("complete r{n} result={}", text(500_000)));
    }
    let command = |id: &str| world.state.command(&id.parse().unwrap()).unwrap();
    assert_eq!(command("r0").text_bytes() / 100_000, 5);
    assert!(command("r5").is_trimmed() && command("r5").state.as_str() == "completed");
    assert!(command("r5").last_error.as_ref().unwrap().contains(FULL));
    assert!(world.state.bytes() <= MIN_BUDGET + MIN_BUDGET / 8);
}

#[test]
fn default_admits_a_million_sessions() {
    let mut world = two_machines();
    let before = world.state.bytes();
    for n in 0..10 {
        world.step(&format!(
            "create session-{n} command=start{n} user=alice tags=team-a,nightly"
        ));
        world.step("obey a");
    }
    assert_eq!(world.state.sessions().len(), 10);
    let each = (world.state.bytes() - before) / 10;
    assert!(each * 1_000_000 < DEFAULT_BUDGET, "{each}");
}
