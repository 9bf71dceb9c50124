//! A rollout gives each agent one turn, a few at a time, and never an older version after a newer one.

use std::collections::BTreeMap;

use proptest::prelude::*;
use regent_state::limits::{MAX_OPEN_COMMANDS_EACH, MAX_ROLLOUTS_EACH};
use regent_state::record::{Command, Rollout};
use regent_state::{Draft, MAX_DELIVERABLE, Meta};

use crate::harness::script::play;
use crate::harness::world::World;

/// Returns a cluster with these agents online. They have the label `role=web`, and `ci` is their sender.
fn fleet(agents: &[&str]) -> World {
    let mut world = World::new();
    play(&mut world, "init\nraise-level 3\nuser ci");
    for id in agents {
        play(&mut world, &format!("agent {id} labels=role:web senders=ci"));
        play(&mut world, &lead(id));
    }
    world
}

fn lead(id: &str) -> String {
    format!("connect {id} replica=r\ncampaign agent/{id} replica=r\nconnect {id} replica=r holds=current")
}

fn lose(id: &str) -> String {
    format!("disconnect {id} replica=r\nexpire agent/{id}")
}

fn rollout<'a>(world: &'a World, name: &str) -> &'a Rollout {
    world.state.rollout(&name.parse().unwrap()).unwrap()
}

/// Returns the status of a rollout, and that of each of its agents.
fn shown(world: &World, name: &str) -> String {
    let rollout = rollout(world, name);
    let agents = world.state.recipients_of(rollout, None);
    let agents = agents.map(|one| format!(" {}={}", one.agent, one.state.status().as_str()));
    format!(
        "{}:{}",
        rollout.state.status().as_str(),
        agents.collect::<String>()
    )
}

fn out(world: &World, agent: &str) -> Option<Command> {
    let commands = world.commands_for(&agent.parse().unwrap());
    commands.first().map(|command| Command::clone(command))
}

/// Lets an agent report the command that is handed out to it, with `complete` or `fail`.
fn report(world: &mut World, step: &str, agent: &str) {
    let id = out(world, agent).expect("a command is handed out").id;
    play(world, &format!("{step} {id}"));
}

fn last_command(world: &World, name: &str, agent: &str) -> Command {
    let mut all = world.state.recipients_of(rollout(world, name), None);
    let recipient = all.find(|one| one.agent.as_str() == agent).unwrap();
    Command::clone(world.state.command(recipient.command.as_ref().unwrap()).unwrap())
}

#[test]
fn set_that_ends_a_command_hands_out_the_next() {
    let mut world = fleet(&["a", "b", "c"]);
    play(&mut world, "rollout v1 parallel=2 payload=\"big\" as=ci");
    assert_eq!(shown(&world, "v1"), "running: a=running b=running c=waiting");
    report(&mut world, "complete", "b");
    let next = out(&world, "c").unwrap();
    assert!(next.is_out());
    assert_eq!((world.state.payload_of(&next), next.text_bytes()), ("\"big\"", 0));
    report(&mut world, "complete", "a");
    report(&mut world, "complete", "c");
    assert_eq!(
        shown(&world, "v1"),
        "completed: a=completed b=completed c=completed"
    );
}

#[test]
fn timeout_frees_no_place_before_the_handler_has_stopped() {
    let mut world = fleet(&["a", "b"]);
    play(&mut world, "rollout v1 parallel=1 timeout=5s");
    report(&mut world, "ack", "a");
    play(&mut world, "advance 10m\ntimers");
    assert!(out(&world, "a").unwrap().stop().is_some());
    assert_eq!(shown(&world, "v1"), "running: a=running b=waiting");
}

#[test]
fn unavailable_agents_take_no_place_and_get_theirs_later() {
    let mut world = fleet(&["a", "b", "c"]);
    play(
        &mut world,
        &format!("{}\ncordon b\nrollout v1 parallel=1", lose("a")),
    );
    assert_eq!(world.state.unavailable_in(rollout(&world, "v1")), 2);
    report(&mut world, "complete", "c");
    play(&mut world, "uncordon b");
    report(&mut world, "complete", "b");
    play(&mut world, &lead("a"));
    report(&mut world, "complete", "a");
    assert_eq!(
        shown(&world, "v1"),
        "completed: a=completed b=completed c=completed"
    );
}

#[test]
fn expiry_ends_only_the_wait_for_unavailable_agents() {
    let mut world = fleet(&["a", "b", "c"]);
    play(
        &mut world,
        "cordon a\nrollout v1 parallel=1 expires=1m\nadvance 2m\ntimers",
    );
    report(&mut world, "complete", "b");
    report(&mut world, "complete", "c");
    assert_eq!(shown(&world, "v1"), "failed: a=waiting b=completed c=completed");
    play(&mut world, "uncordon a\ntimers");
    assert_eq!(out(&world, "a"), None);
    play(&mut world, "retry-rollout v1");
    report(&mut world, "complete", "a");
    assert_eq!(
        shown(&world, "v1"),
        "completed: a=completed b=completed c=completed"
    );
}

#[test]
fn unstarted_command_gives_its_place_back() {
    let mut world = fleet(&["a", "b"]);
    play(
        &mut world,
        "command busy agent=a\nrollout v1 parallel=1\ncordon a",
    );
    assert_eq!(shown(&world, "v1"), "running: a=waiting b=running");
}

#[test]
fn command_of_a_dead_machine_fails_after_five_minutes_or_a_cancel() {
    for (steps, status) in [
        ("advance 1m\ntimers", "halted"),
        ("cancel-rollout v1", "cancelled"),
    ] {
        let mut world = fleet(&["a", "b"]);
        play(
            &mut world,
            &format!(
                "rollout v1 parallel=1 failures=0\n{}\nadvance 4m\ntimers",
                lose("a")
            ),
        );
        assert_eq!(shown(&world, "v1"), "running: a=running b=waiting");
        play(&mut world, steps);
        assert_eq!(shown(&world, "v1"), format!("{status}: a=failed b=waiting"));
        assert!(format!("{:?}", last_command(&world, "v1", "a").state).contains("may have run"));
    }
}

#[test]
fn halt_lets_started_commands_finish_and_a_retry_continues() {
    let mut world = fleet(&["a", "b", "c", "d"]);
    play(
        &mut world,
        "command busy agent=c\nrollout v1 parallel=3 failures=0 as=ci",
    );
    report(&mut world, "fail", "a");
    assert_eq!(
        shown(&world, "v1"),
        "halted: a=failed b=running c=waiting d=waiting"
    );
    report(&mut world, "complete", "b");
    let failed = last_command(&world, "v1", "a").id;
    play(
        &mut world,
        &format!("complete busy\nretry {failed} -> retry --rollout v1\nretry-rollout v1 as=ci"),
    );
    assert_eq!(
        out(&world, "a").map(|command| (command.id, command.run)),
        Some((failed, 2))
    );
    for agent in ["a", "c", "d"] {
        report(&mut world, "complete", agent);
    }
    play(&mut world, "retry-rollout v1 -> no agent is left");
}

#[test]
fn cancel_waits_for_the_handlers_that_run() {
    let mut world = fleet(&["a", "b"]);
    play(
        &mut world,
        "rollout v1 parallel=1\ncancel-rollout v1\ndelete-rollout v1 -> cannot be deleted",
    );
    assert!(out(&world, "a").unwrap().stop().is_some() && !rollout(&world, "v1").is_settled());
    report(&mut world, "complete", "a");
    assert_eq!(shown(&world, "v1"), "cancelled: a=completed b=waiting");
    play(&mut world, "delete-rollout v1");
    assert!(world.state.commands().is_empty() && world.state.recipients().is_empty());
}

#[test]
fn newer_rollout_waits_for_a_running_one_and_passes_a_halted_one() {
    let mut world = fleet(&["a", "b", "c"]);
    play(
        &mut world,
        "rollout v1 parallel=1 failures=0\nrollout v2 parallel=2",
    );
    assert_eq!(shown(&world, "v2"), "running: a=waiting b=waiting c=waiting");
    report(&mut world, "fail", "a");
    play(&mut world, "timers\ncordon c");
    report(&mut world, "complete", "a");
    report(&mut world, "complete", "b");
    // The older one remembers this without the newer one.
    play(
        &mut world,
        "cancel-rollout v2\ndelete-rollout v2\nuncordon c\nretry-rollout v1",
    );
    assert_eq!(shown(&world, "v1"), "running: a=skipped b=skipped c=running");
}

#[test]
fn rollout_of_another_action_supersedes_nothing() {
    let mut world = fleet(&["a"]);
    play(&mut world, "rollout v1");
    report(&mut world, "fail", "a");
    play(&mut world, "rollout check action=status");
    report(&mut world, "complete", "a");
    play(&mut world, "retry-rollout v1");
    assert_eq!(shown(&world, "v1"), "running: a=running");
}

#[test]
fn same_name_attaches_only_with_the_same_content_and_sender() {
    let mut world = fleet(&["a"]);
    play(
        &mut world,
        "rollout v1 as=ci
         rollout v1 as=ci
         rollout v1 as=ci payload=[] -> another payload
         rollout v1 -> another sender
         rollout v2 labels=role:db -> no agent matches
         rollout v2 action=stop_session -> custom action",
    );
    assert_eq!(
        (world.state.rollouts().len(), world.state.commands().len()),
        (1, 1)
    );
}

/// Regression: a CI job that was repeated in order to go back succeeded, and sent nothing.
#[test]
fn completed_rollout_is_no_answer_once_a_newer_one_has_followed() {
    let mut world = fleet(&["a"]);
    play(&mut world, "rollout v1");
    report(&mut world, "complete", "a");
    play(&mut world, "rollout check action=status\nrollout v2\nrollout v1");
    report(&mut world, "complete", "a");
    play(&mut world, "rollout v1 -> rollout v2 has sent that action");
}

#[test]
fn rollout_that_has_reached_no_agent_does_not_complete() {
    let mut world = fleet(&["a"]);
    for name in ["v1", "v2"] {
        play(&mut world, &format!("rollout {name}"));
        report(&mut world, "fail", "a");
    }
    play(&mut world, "retry-rollout v1");
    assert_eq!(shown(&world, "v1"), "failed: a=skipped");
}

#[test]
fn sender_reaches_only_agents_that_list_her_at_their_turn() {
    let mut world = fleet(&["a", "b"]);
    play(
        &mut world,
        "user eve
         agent private labels=role:web
         rollout v1 as=eve -> no agent that lists you
         rollout v1 parallel=1 as=ci
         cancel-rollout v1 as=eve -> Forbidden
         agent b senders=",
    );
    report(&mut world, "complete", "a");
    assert_eq!(shown(&world, "v1"), "failed: a=completed b=failed");
    assert_eq!(last_command(&world, "v1", "b").attempts, 0);
}

#[test]
fn deleted_agent_is_skipped_and_a_deleted_sender_cancels() {
    let mut world = fleet(&["a", "b", "c"]);
    play(
        &mut world,
        "rollout v1 parallel=1 as=ci\ndelete-agent b\nagent b labels=role:web senders=ci",
    );
    play(&mut world, "delete-user ci\nuser ci\ntimers");
    report(&mut world, "complete", "a");
    assert_eq!(shown(&world, "v1"), "cancelled: a=completed b=skipped c=waiting");
    play(&mut world, "retry-rollout v1 -> its sender was deleted");
}

#[test]
fn own_labels_select_an_agent_and_replace_none_of_an_operator() {
    let mut world = fleet(&["a", "b"]);
    play(
        &mut world,
        "describe a labels=role:db,version:1
         rollout v1 labels=role:db -> no agent matches
         rollout v1 labels=role:web,version:1",
    );
    assert_eq!(shown(&world, "v1"), "running: a=running");
}

#[test]
fn join_token_gives_labels_and_senders_but_not_to_a_namesake() {
    let mut world = fleet(&[]);
    play(
        &mut world,
        "token j join=web-* ttl=1h uses=2 labels=role:web senders=nobody -> NotFound
         token j join=web-* ttl=1h uses=2 labels=role:web senders=ci
         enrol t1 agent=web-1 token=j
         rollout v1 as=ci
         delete-user ci
         user ci
         enrol t2 agent=web-2 token=j
         rollout v2 as=ci -> no agent that lists you",
    );
}

#[test]
fn sender_retries_her_own_command_while_she_may_send_it() {
    let mut world = fleet(&["a"]);
    play(
        &mut world,
        "command own agent=a as=ci
         command other agent=a
         fail own
         fail other
         retry other as=ci -> Forbidden
         retry own as=ci
         fail own
         agent a senders=
         retry own as=ci -> not a sender",
    );
}

#[test]
fn restore_halts_a_rollout() {
    let mut world = fleet(&["a", "b"]);
    play(&mut world, "rollout v1 parallel=1 failures=5");
    world.restore(&world.state.clone());
    play(&mut world, &format!("{}\ntimers", lead("b")));
    assert_eq!(shown(&world, "v1"), "halted: a=failed b=waiting");
}

#[test]
fn rollout_and_its_commands_end_their_retention_together() {
    let mut world = fleet(&["a", "b"]);
    play(&mut world, "rollout v1 parallel=1");
    report(&mut world, "complete", "a");
    play(&mut world, "advance 20h");
    report(&mut world, "complete", "b");
    play(&mut world, "advance 20h\nprune");
    assert_eq!(world.state.commands().len(), 2);
    play(&mut world, "advance 5h\nprune");
    assert!(world.state.rollouts().is_empty() && world.state.commands().is_empty());
}

#[test]
fn rollout_counts_as_one_command_and_old_ones_give_way() {
    let mut world = fleet(&["a", "b"]);
    world.is_unchecked = true;
    world.step("cordon a");
    world.step("cordon b");
    for n in 0..MAX_ROLLOUTS_EACH {
        world.step(&format!("rollout r{n} as=ci"));
        if n >= MAX_OPEN_COMMANDS_EACH - 1 {
            world.step(&format!("cancel-rollout r{n}"));
        }
    }
    play(
        &mut world,
        "rollout last as=ci\nrollout more as=ci -> 100 open\ncommand c agent=a as=ci -> 100 open",
    );
    assert_eq!(world.state.rollouts().len(), MAX_ROLLOUTS_EACH);
    assert!(world.state.rollout(&"r99".parse().unwrap()).is_none());
}

#[test]
fn sets_are_bounded_and_log_the_payload_once() {
    let mut world = fleet(&[]);
    world.is_unchecked = true;
    for n in 0..=2 * MAX_DELIVERABLE {
        world.step(&format!("agent a{n} labels=role:web"));
        world.step(&format!("connect a{n}"));
    }
    world.step(&format!("rollout v1 payload=\"{}\"", "x".repeat(100_000)));
    assert_eq!(world.state.commands().len(), MAX_DELIVERABLE);
    let before = world.state.clone();
    world.step("timers");
    assert_eq!(world.state.commands().len(), 2 * MAX_DELIVERABLE);

    let meta = Meta {
        leadership: world.leadership,
        at: world.now,
    };
    let request = world.requests().last().unwrap();
    let (_, evaluation) = Draft::of(&before).evaluate(&meta, &request).unwrap();
    assert!(evaluation.changes.len() < 50_000, "{}", evaluation.changes.len());
    world.verify();
}

const AGENTS: [&str; 4] = ["a", "b", "c", "d"];

/// Returns the steps for a random choice.
fn steps(world: &World, started: &mut usize, (kind, a, b): (u8, u8, u8)) -> String {
    let agent = AGENTS[usize::from(a) % AGENTS.len()];
    let name = format!("v{}", usize::from(b) % (*started).max(1));
    let command = out(world, agent).map_or("none".to_owned(), |command| command.id.to_string());
    match kind % 24 {
        0 | 1 => {
            *started += 1;
            let limits = [
                "",
                "parallel=1 failures=0",
                "parallel=2 failures=1",
                "parallel=3 timeout=1m",
            ];
            format!(
                "rollout v{} {} expires=10m as=ci",
                *started - 1,
                limits[usize::from(b) % 4]
            )
        }
        2..=7 => format!("complete {command}"),
        8 | 9 => format!("fail {command}"),
        10 => format!("fail {command} retryable"),
        11 => lose(agent),
        12 | 13 => lead(agent),
        14 => format!("resign {agent}"),
        15 => format!("cordon {agent}"),
        16 => format!("uncordon {agent}"),
        17 | 18 => format!("retry-rollout {name}"),
        19 => format!("cancel-rollout {name}"),
        20 => format!("delete-rollout {name}"),
        21 => format!("command c{} agent={agent}", world.state.revision()),
        22 => format!("delete-agent {agent}\nagent {agent} labels=role:web senders=ci"),
        _ => "advance 3m\ntimers".to_owned(),
    }
}

/// Runs random steps. The world checks counts, places and indexes after each. Then all agents return, and each rollout must settle.
fn tell(story: &[(u8, u8, u8)]) {
    let mut world = fleet(&AGENTS);
    let mut started = 0;
    // The newest rollout that each agent may have run.
    let mut versions = BTreeMap::new();
    let mut step = |world: &mut World, line: &str| {
        let version = |command: &Command| Some(command.rollout()?.as_str()[1..].parse::<usize>().unwrap());
        let before = AGENTS.map(|agent| out(world, agent));
        world.step(line);
        for (agent, before) in AGENTS.into_iter().zip(before) {
            // Only a replica that resigns says that it has not started its command.
            if let Some(command) = before
                && (line.split(' ').any(|word| word == command.id.as_str())
                    || line.starts_with(&format!("disconnect {agent}")))
            {
                versions.extend(version(&command).map(|version| (agent, version)));
            }
            if let Some(version) = out(world, agent).as_ref().and_then(version) {
                let newest = versions.get(agent).copied().unwrap_or(0);
                assert!(newest <= version, "{agent} got v{version} after v{newest}");
            }
        }
        // An agent of the same name is another machine.
        if let Some(deleted) = line.strip_prefix("delete-agent ") {
            versions.retain(|agent, _| *agent != deleted);
        }
    };
    for choice in story {
        for line in steps(&world, &mut started, *choice).lines() {
            step(&mut world, line);
        }
    }
    for agent in AGENTS {
        for line in format!("uncordon {agent}\n{}\n{}", lose(agent), lead(agent)).lines() {
            step(&mut world, line);
        }
    }
    for _ in 0..story.len() * AGENTS.len() {
        step(&mut world, "advance 1m");
        step(&mut world, "timers");
        for agent in AGENTS {
            if let Some(command) = out(&world, agent) {
                step(&mut world, &format!("sent {}", command.id));
                step(&mut world, &format!("complete {}", command.id));
            }
        }
        if world
            .state
            .rollouts()
            .values()
            .all(|rollout| rollout.is_settled())
        {
            return world.verify();
        }
    }
    panic!("not all have settled: {:#?}", world.state.rollouts());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn order_and_places_hold_in_random_stories(story in proptest::collection::vec(any::<(u8, u8, u8)>(), 1..120)) {
        tell(&story);
    }
}
