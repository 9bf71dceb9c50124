//! Property tests with random stories.
//!
//! After each operation, the harness checks the invariants of the state, and that a rejection changed nothing. At the
//! end it checks that replicas which replay the log, from the start or from a snapshot, reach the same bytes. The steps
//! of a failing story are printed.

#![allow(clippy::print_stderr)]

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use proptest::prelude::*;
use regent_state::record::{Command, CommandState, Usage};
use regent_state::{SessionFilter, State};
use regent_types::session::SessionState;
use regent_types::{AgentId, CommandId, Epoch, FencingToken, LeaseName};

use crate::harness::world::World;
use crate::restored;

/// Three random numbers that select a step and its arguments.
type Choice = (u8, u8, u8);

fn choices(steps: usize) -> impl Strategy<Value = Vec<Choice>> {
    proptest::collection::vec((any::<u8>(), any::<u8>(), any::<u8>()), 1..steps)
}

const AGENTS: [&str; 3] = ["dev", "east", "west"];
const USERS: [&str; 2] = ["alice", "bob"];
const LEASES: [&str; 3] = ["jobs", "agent/dev", "agent/east"];

fn begin(world: &mut World) {
    for line in [
        "init",
        "raise-level 3",
        "user alice sessions=4 memory=3Gi",
        "user bob role=operator",
        "agent dev sessions=3",
        "agent east memory=1Gi labels=gpu:yes",
        "connect dev sessions= boot=one",
    ] {
        world.step(line);
    }
}

/// Returns the step for a choice. It is likely to succeed in the current state. `at` is used for new ids.
fn line(world: &World, at: usize, (kind, a, b): Choice) -> String {
    let pick = |of: &[&'static str], n: u8| of[usize::from(n) % of.len()];
    let (agent, user, lease) = (pick(&AGENTS, a), pick(&USERS, a), pick(&LEASES, a));
    let caller = pick(&["admin", "alice", "bob", "agent-dev"], b);
    let session = nth(world.state.sessions().keys(), a).unwrap_or_else(|| "nobody".to_owned());
    let open = world
        .state
        .commands()
        .values()
        .filter(|c| !c.state.is_final())
        .map(|c| &c.id);
    let open = nth(open, a).unwrap_or_else(|| "nothing".to_owned());
    let any = nth(world.state.commands().keys(), a).unwrap_or_else(|| "nothing".to_owned());
    let deliverable = world
        .state
        .deliverable(&agent.parse().unwrap(), world.cluster_now());
    match kind % 52 {
        0..=4 => {
            let wish = pick(
                &[
                    "",
                    "queue",
                    "queue labels=gpu:yes",
                    "memory=700Mi",
                    "queue memory=900Mi",
                    "restart=always replace",
                    "queue restart=on-failure max-restarts=1",
                    "queue replace",
                    "queue exclusive",
                ],
                b,
            );
            format!(
                "create s{at} command=c{at} user={user} as={} {wish}",
                pick(&["admin", user], b)
            )
        }
        5..=11 => match deliverable.get(usize::from(b) % deliverable.len().max(1)) {
            Some(command) => format!("sent {}", command.id),
            None => format!("sent {open}"),
        },
        12 if b >= 192 => format!("progress {open} half"),
        12..=13 => format!("ack {open}"),
        14..=18 => format!(
            "complete {open} {}",
            pick(
                &["", "url=http://a", "run=1", "", "url=http://a", "waits-for=x"],
                b
            )
        ),
        19 => format!(
            "fail {open} {}",
            pick(&["retryable", "", "home-missing", "stopped"], b)
        ),
        20 => format!("stop {session} command=c{at} as={caller}"),
        21 => format!("hibernate {session} command=c{at} as={caller}"),
        22 => format!("wake {session} command=c{at}"),
        23 => {
            let waiting: Vec<_> = world
                .state
                .waiting_sessions()
                .enumerate()
                .map(|(n, s)| format!("{}:c{at}-{n}", s.name))
                .collect();
            if waiting.is_empty() {
                "prune".to_owned()
            } else {
                format!("place {}", waiting.join(" "))
            }
        }
        24 => format!("session-overdue {session} command=c{at}"),
        25 => format!("overdue {open}"),
        26 => format!(
            "report {agent} {session} {}",
            pick(&["running ready", "exited", "failed", "hibernated"], b)
        ),
        27 => {
            let id = agent.parse().unwrap();
            let all: Vec<_> = world
                .state
                .sessions_of_agent(&id)
                .map(|s| format!("{}:running:{}", s.name, s.generation))
                .collect();
            let kept = all.len() - all.len().min(usize::from(b % 3));
            let sessions = pick(&["list", "unknown"], b);
            let sessions = if sessions == "list" {
                all[..kept].join(",")
            } else {
                "unknown".to_owned()
            };
            format!(
                "connect {agent} sessions={sessions} boot={} {}",
                pick(&["one", "one", "one", "two"], b / 8),
                pick(
                    &[
                        "",
                        "",
                        "replica=one holds=current",
                        "replica=two holds=current",
                        "replica=two",
                        "runtime=r2",
                    ],
                    b
                )
            )
        }
        28 => format!(
            "disconnect {agent} {}",
            pick(&["", "", "replica=one", "replica=two", "epoch=3"], b)
        ),
        29 => format!(
            "command c{at} agent={agent} as={caller} {}",
            pick(
                &[
                    "",
                    "expires=5s",
                    "action=stop_session",
                    "timeout=5s",
                    "max-attempts=2"
                ],
                b
            )
        ),
        30 => format!(
            "{} {any} as={caller}",
            pick(&["cancel", "retry", "delete-command"], b)
        ),
        31 => format!(
            "acquire {lease} as={} key=k{}",
            pick(&["alice", "bob", "agent-dev", "agent-east"], b),
            b % 8
        ),
        32 => format!(
            "release {lease} as={}",
            pick(&["alice", "bob", "agent-dev", "node"], b)
        ),
        33 if b >= 192 => format!("expire host/{agent}"),
        33 => format!(
            "expire {lease} {}",
            pick(&["", "", "leadership=9/9", "token=2"], b)
        ),
        34 if a.is_multiple_of(3) => format!("revoke-lease {} as={caller}", pick(&["jobs", "agent/dev"], b)),
        34 => format!(
            "{} {agent} as={caller}",
            pick(&["cordon", "drain", "uncordon", "force-release agent/dev"], b)
        ),
        35 => match b % 5 {
            0 => format!("agent {agent} sessions=2"),
            1 => format!("delete-agent {agent} {}", if a < 100 { "force" } else { "" }),
            2 => format!("delete-user {user}"),
            3 => format!(
                "user {user} sessions=3 as={}",
                if a < 128 { "admin" } else { "bob" }
            ),
            _ => format!("quota {user} sessions=2"),
        },
        36 => match b % 4 {
            0 => format!("token t{at} user={user} ttl=30s"),
            1 => format!("token t{at} user={user} login=hash-1 ttl=1h"),
            2 => format!(
                "revoke {}",
                nth(world.state.tokens().keys(), a)
                    .filter(|t| t != "admin")
                    .unwrap_or_default()
                    + " x"
            ),
            _ => format!("password {user} hash-1 as={caller}"),
        },
        37 => "prune".to_owned(),
        38 => format!("patch {session} tags=a,b as={caller} max=1h"),
        39..=40 => format!(
            "campaign jobs candidate={} as={} node={}",
            pick(&["a", "b", "c"], a),
            pick(&["alice", "bob", "agent-dev"], b),
            1 + b % 3
        ),
        41..=42 => format!("campaign agent/{agent} replica={}", pick(&["one", "two"], b)),
        43 => format!(
            "withdraw jobs candidate={} as={} node={}",
            pick(&["a", "b", "c"], a),
            pick(&["alice", "bob", "node"], b),
            1 + b % 3
        ),
        44 => {
            let lapsed = nth(
                world
                    .state
                    .candidates()
                    .values()
                    .map(|c| format!("{}@{}", c.lease, c.place)),
                b,
            );
            let lapsed = lapsed.map_or_default(|one| format!("lapsed={one}"));
            format!("end {lease} {lapsed}")
        }
        45 if b >= 128 => format!("resign {agent}"),
        46 => format!("restart {session} command=c{at} as={caller}"),
        47..=48 => "timers".to_owned(),
        49 => format!("{} {agent}", pick(&["lost", "host-timeout"], b)),
        50 => format!("create {session} command=c{at} named user={user}"),
        _ if b % 8 == 7 => format!("correct-time {}", pick(&["5s", "9h", "5s back", "9h back"], a)),
        _ => format!("advance {}", pick(&["1s", "11s", "3m", "25h"], b)),
    }
}

fn nth<T: ToString>(of: impl Iterator<Item = T>, n: u8) -> Option<String> {
    let all: Vec<_> = of.collect();
    // Prefers the newest records, because old ones have mostly ended.
    let from_end = usize::from(n) % all.len().max(1);
    all.len().checked_sub(1 + from_end).map(|at| all[at].to_string())
}

/// Values from earlier steps that must not decrease.
#[derive(Default)]
struct Before {
    open: Vec<Arc<Command>>,
    steps: BTreeMap<CommandId, (u32, u8)>,
    leases: BTreeMap<LeaseName, FencingToken>,
    epochs: BTreeMap<(String, String), Epoch>,
    allocated: BTreeMap<AgentId, Usage>,
    led_under: BTreeMap<AgentId, FencingToken>,
}

/// Returns the run of a command and its progress within that run.
fn progress(command: &Command) -> (u32, u8) {
    let status = match command.state {
        CommandState::Pending { .. } => 0,
        CommandState::Sent { .. } => 1,
        CommandState::Acknowledged { .. } => 2,
        CommandState::Completed { .. }
        | CommandState::Failed { .. }
        | CommandState::Cancelled { .. }
        | CommandState::Expired { .. } => 3,
    };
    (command.run, status)
}

impl Before {
    fn check(&mut self, world: &World) {
        let state = &world.state;
        for Command { id, session, .. } in self.open.drain(..).map(|old| Command::clone(&old)) {
            let Some(command) = state.command(&id) else {
                // Ended commands of unknown sessions are deleted immediately.
                let is_stray = session.is_some_and(|name| state.session(&name).is_none());
                assert!(is_stray, "command {id} was open and is gone");
                continue;
            };
            let queued = state.queue(&command.agent).any(|queued| queued.id == id);
            assert_eq!(
                queued,
                !command.state.is_final(),
                "command {id} is not where it belongs"
            );
        }
        for command in state.commands().values() {
            let now = progress(command);
            let was = self.steps.insert(command.id.clone(), now).unwrap_or_default();
            assert!(
                now >= was,
                "command {} went from {was:?} back to {now:?}",
                command.id
            );
            if !command.state.is_final() {
                self.open.push(command.clone());
            }
        }
        for lease in state.leases().values() {
            let was = self
                .leases
                .insert(lease.name.clone(), lease.token)
                .unwrap_or_default();
            assert!(
                lease.token >= was,
                "the token of {} went from {was} to {}",
                lease.name,
                lease.token
            );
        }
        for agent in state.agents().values() {
            for (replica, connection) in &agent.connections {
                let key = (agent.id.to_string(), replica.to_string());
                let was = self.epochs.insert(key, connection.epoch).unwrap_or_default();
                assert!(connection.epoch >= was, "an epoch of {} went back", agent.id);
            }
            if let Some((_, token)) = &agent.leader {
                let was = self
                    .led_under
                    .insert(agent.id.clone(), *token)
                    .unwrap_or(FencingToken(0));
                assert!(*token >= was, "{} is led under an older token", agent.id);
            }
        }
        for agent in state.agents().values() {
            let (used, capacity) = (agent.allocated, agent.capacity);
            let was = self.allocated.insert(agent.id.clone(), used).unwrap_or_default();
            // Existing sessions stay if the capacity is reduced, but none may be added then.
            let over = (used.sessions > was.sessions
                && capacity.max_sessions.is_some_and(|max| used.sessions > max))
                || (used.memory > was.memory && capacity.memory.is_some_and(|max| used.memory > max));
            assert!(
                !over,
                "agent {} is oversubscribed: {used:?} of {capacity:?}",
                agent.id
            );
        }
        let gone = |id: &AgentId| state.agent(id).is_none();
        self.allocated.retain(|id, _| !gone(id));
    }
}

/// Checks that lists of sessions are complete, whichever index answers them.
fn check_lists(state: &State) {
    let (alice, dev) = ("alice".parse().unwrap(), "dev".parse().unwrap());
    for kind in SessionState::ALL {
        let of_state: Vec<_> = state
            .sessions()
            .values()
            .filter(|session| session.state.kind() == kind)
            .collect();
        assert_eq!(state.count_sessions(kind), of_state.len());
        for (user, agent) in [
            (None, None),
            (Some(&alice), None),
            (None, Some(&dev)),
            (Some(&alice), Some(&dev)),
        ] {
            let filter = SessionFilter {
                guest: None,
                user,
                agent,
                state: Some(kind),
                is_live: None,
                tag: None,
            };
            let expected: Vec<_> = of_state
                .iter()
                .copied()
                .filter(|session| {
                    user.is_none_or(|user| state.owner_of(session).is_some_and(|owner| owner.name == *user))
                })
                .filter(|session| agent.is_none_or(|agent| session.agent.as_ref() == Some(agent)))
                .collect();
            let all = (Bound::Unbounded, Bound::Unbounded);
            assert_eq!(state.find_sessions(filter, all).collect::<Vec<_>>(), expected);
            if let [first, rest @ ..] = &expected[..] {
                let later = (Bound::Excluded(first.name.as_str()), Bound::Unbounded);
                assert_eq!(state.find_sessions(filter, later).collect::<Vec<_>>(), rest);
            }
        }
    }
}

fn tell(story: &[Choice], snapshot_at: usize) -> World {
    let mut world = World::new();
    begin(&mut world);
    let mut before = Before::default();
    let mut told = Vec::new();
    for (at, choice) in story.iter().enumerate() {
        if at == snapshot_at {
            world.take_snapshot();
        }
        let line = line(&world, at, *choice);
        told.push(line.clone());
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            world.step(&line);
            before.check(&world);
            check_lists(&world.state);
        }));
        if let Err(panic) = result {
            eprintln!("the story was:\n{}", told.join("\n"));
            std::panic::resume_unwind(panic);
        }
    }
    world
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn replicas_agree_and_invariants_hold(story in choices(160), snapshot_at in 0_usize..160, keep in any::<bool>()) {
        let world = tell(&story, snapshot_at);
        world.verify();
        restored::check(&world.state, world.cluster_now(), keep);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, ..ProptestConfig::default() })]

    /// A sample of the property above, for the first tier.
    #[test]
    fn replicas_agree_on_a_few_stories(story in choices(160), snapshot_at in 0_usize..160) {
        tell(&story, snapshot_at).verify();
    }
}

/// Checks that the generator reaches the interesting states. Otherwise the properties would prove nothing.
#[test]
#[ignore = "slow"]
fn random_stories_reach_all_states() {
    use proptest::strategy::ValueTree;
    use proptest::test_runner::TestRunner;

    let mut runner = TestRunner::deterministic();
    let mut seen = BTreeMap::<String, usize>::new();
    for _ in 0..100 {
        let story = choices(160).new_tree(&mut runner).unwrap().current();
        for (_, event) in tell(&story, 0).state.events().iter() {
            *seen.entry(event.name()).or_default() += 1;
        }
    }
    for name in [
        "session.running",
        "session.starting",
        "session.hibernated",
        "session.terminated",
        "session.failed",
        "session.lost",
        "command.sent",
        "command.acknowledged",
        "command.completed",
        "command.failed",
        "command.cancelled",
        "lease.granted",
        "lease.expired",
        "lease.queued",
        "lease.left",
        "agent.offline",
        "agent.online",
        "agent.deleted",
        "session.deleted",
        "command.deleted",
    ] {
        assert!(seen.contains_key(name), "no story reached {name}: {seen:?}");
    }
}
