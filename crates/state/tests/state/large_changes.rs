//! Runs the operations that change all sessions of an agent or user at once. Other writes wait for them.
//!
//! A change set must grow only in proportion to the sessions. So must the time, which no test can assert. To see it:
//!
//! ```text
//! cargo test --release -p regent-state --test state large_changes -- --ignored --nocapture
//! ```

use regent_state::limits::MAX_GIVEN_UP_AT_ONCE;
use regent_state::{Caller, Draft, Meta, Operation, Request, State};
use regent_types::{AgentId, LeaseName, NodeId};

use crate::harness::world::World;

const SESSIONS: [usize; 2] = [150, 600];

#[test]
#[ignore = "slow"]
#[expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the time is only printed"
)]
fn change_sets_grow_in_proportion_to_the_sessions() {
    for kind in ["restore persistent", "replace", "exclusive persistent"] {
        let [few, many] = SESSIONS.map(|sessions| {
            let costs = cases(sessions, kind)
                .into_iter()
                .map(|(name, state, meta, operation)| {
                    let request = Request {
                        caller: Caller::Node(NodeId(1)),
                        idempotency: None,
                        operation,
                    };
                    let started = std::time::Instant::now();
                    let (_, evaluation) = Draft::of(&state).evaluate(&meta, &request).unwrap();
                    evaluation
                        .applied
                        .unwrap_or_else(|rejection| panic!("{kind}, {name}: {rejection}"));
                    (name, evaluation.changes.len(), started.elapsed())
                });
            costs.collect::<Vec<_>>()
        });
        for ((name, few_bytes, few_time), (_, bytes, time)) in few.into_iter().zip(many) {
            eprintln!("{kind}, {name}: {few_bytes} and {bytes} bytes, {few_time:.0?} and {time:.0?}");
            assert!(bytes < 5 * few_bytes, "{kind}, {name}");
        }
    }
}

/// Returns each large operation with the state on which it runs.
fn cases(sessions: usize, kind: &str) -> Vec<(&'static str, State, Meta, Operation)> {
    let mut world = full_agent(sessions, kind);
    let mut cases = Vec::new();
    let mut add = |name, world: &World, operation| {
        let meta = Meta {
            leadership: world.leadership,
            at: world.now,
        };
        cases.push((name, world.state.clone(), meta, operation));
    };
    let id: AgentId = "a".parse().unwrap();

    // Rules treat the cluster like an admin, so the last request of a step can be repeated without its token.
    for step in [
        "drain a deadline=5m",
        "delete-user alice",
        "delete-agent a force",
        "connect a boot=one",
        "disconnect a",
    ] {
        let mut trial = World::on(&world);
        trial.step(step);
        add(step, &world, trial.requests().last().unwrap().operation);
    }
    if let Some(lease) = world.state.lease(&LeaseName::new("host/a").unwrap()) {
        let operation = Operation::EndLeases {
            leadership: world.leadership,
            leases: vec![(lease.name.clone(), lease.token)],
            lapsed: Vec::new(),
        };
        add("end of the host lease", &world, operation);
    }

    world.step("disconnect a");
    world.step("advance 20m");
    let changed = world.state.agent(&id).unwrap().changed;
    add(
        "host timeout",
        &world,
        Operation::HostTimedOut {
            id: id.clone(),
            changed,
        },
    );
    add(
        "lost",
        &world,
        Operation::DeclareAgentLost {
            id,
            powered_off: true,
        },
    );
    world.step("delete-user alice");
    world.step("lost a");
    world.step("advance 1000h");
    add("prune", &world, Operation::Prune);
    cases
}

/// Returns a cluster in which agent `a` runs sessions with saved homes. Agent `b` has room for all of them.
fn full_agent(sessions: usize, kind: &str) -> World {
    let mut world = World::new();
    world.is_unchecked = true;
    for step in [
        "init",
        "admit 1",
        "store 1 machine=m1",
        "user alice",
        "agent a machine=m2",
        "connect a boot=one",
    ] {
        world.step(step);
    }
    for number in 0..sessions {
        // A user has at most 100 persistent homes.
        let owner = if kind.contains("persistent") {
            let user = format!("u{}", number / 50);
            world.step(&format!("user {user}"));
            format!("user={user} home=h{number}")
        } else {
            "user=alice".to_owned()
        };
        world.step(&format!(
            "create s{number} command=c{number} template=demo {owner} {kind}"
        ));
        world.step("obey a");
    }
    world.step("work a periodic");
    assert_eq!(world.state.sessions().len(), sessions);
    world.step("agent b machine=m3");
    world.step("connect b boot=two");
    world
}

/// Regression: the loss of an agent with 5,000 sessions was one set of 50 MB, and held up all writes for seconds.
#[test]
#[ignore = "slow"]
fn loss_of_an_agent_takes_turns_with_the_same_result() {
    for kind in ["restore persistent", "replace", "persistent"] {
        let mut start = full_agent(230, kind);
        start.step("disconnect a");
        start.step("advance 20m");
        for step in ["lost a key=k", "delete-agent a force", "host-timeout a"] {
            let mut at_once = World::on(&start);
            at_once.is_unchecked = true;
            assert!(
                !at_once.step(step).contains("unfinished"),
                "old nodes would not repeat it"
            );

            let mut world = World::on(&start);
            world.is_unchecked = true;
            world.step("raise-level 3");
            let turns = (1..10).find(|_| {
                let before = outcome(&world.state);
                let is_unfinished = world.step(step).contains("unfinished");
                let changed = outcome(&world.state)
                    .into_iter()
                    .zip(before)
                    .filter(|(new, old)| new != old);
                assert!(changed.count() <= MAX_GIVEN_UP_AT_ONCE, "{kind}, {step}");
                world.state.check().unwrap();
                !is_unfinished
            });
            assert!(turns.is_some(), "{kind}, {step}");
            assert!(outcome(&world.state) == outcome(&at_once.state), "{kind}, {step}");
        }
    }
}

/// Describes each session and the saves of its home.
fn outcome(state: &State) -> Vec<String> {
    let describe = |session: &std::sync::Arc<regent_state::record::Session>| {
        let saves = session.home.id().and_then(|id| state.saves(&id));
        let saves = saves.map(|saves| (&saves.writer, saves.is_abandoned));
        format!(
            "{:?} {:?} {} {saves:?}",
            session.state.kind(),
            session.agent,
            session.reason
        )
    };
    state.sessions().values().map(describe).collect()
}
