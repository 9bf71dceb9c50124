//! Once a custom command is handed out, only its agent's report or the end of the lease ends it.

use regent_state::record::{Command, CommandState};

use crate::harness::script::play;
use crate::harness::world::World;

/// Returns a cluster in which the replica `one` leads the agent `dev`.
fn cluster() -> World {
    let mut world = World::new();
    play(&mut world, "init\nraise-level 3\nagent dev");
    lead(&mut world, "one");
    world
}

fn lead(world: &mut World, replica: &str) {
    let steps = format!(
        "connect dev replica={replica}
         campaign agent/dev replica={replica}
         connect dev replica={replica} holds=current"
    );
    play(world, &steps);
}

fn command<'a>(world: &'a World, id: &str) -> &'a Command {
    world.state.command(&id.parse().unwrap()).unwrap()
}

/// Returns the status and the attempts of a command, and its error or whether it is handed out.
fn shown(world: &World, id: &str) -> String {
    let command = command(world, id);
    let detail = match &command.state {
        CommandState::Failed { error: text, .. } | CommandState::Cancelled { reason: text, .. } => text,
        _ if command.state.is_final() => "",
        _ if command.is_out() && command.stop().is_some() => "stopping",
        _ if command.is_out() => "out",
        _ => "waits",
    };
    let text = format!("{} {} {detail}", command.state.as_str(), command.attempts);
    text.trim_end().to_owned()
}

#[test]
fn handler_that_ends_its_process_uses_up_its_attempts() {
    let mut world = cluster();
    play(&mut world, "command a\ncommand b");
    for (attempt, replica) in [(1, "two"), (2, "three"), (3, "four")] {
        assert_eq!(shown(&world, "a"), format!("sent {attempt} out"));
        play(&mut world, "expire agent/dev");
        lead(&mut world, replica);
    }
    assert_eq!(
        shown(&world, "a"),
        "failed 3 replica three lost its lease before it reported (attempt 3 of 3); it may have run"
    );
    assert_eq!(shown(&world, "b"), "sent 1 out");
}

#[test]
fn broken_connection_is_no_attempt_and_no_time_limit_applies() {
    let mut world = cluster();
    play(
        &mut world,
        "command a max-attempts=1\ncommand b\nack a\ndisconnect dev replica=one",
    );
    play(
        &mut world,
        "connect dev replica=one holds=current\nadvance 25h\ntimers",
    );
    assert_eq!(shown(&world, "a"), "acknowledged 1 out");
    assert_eq!(shown(&world, "b"), "pending 0 waits");
    play(&mut world, "complete a");
    assert_eq!(shown(&world, "b"), "sent 1 out");
}

#[test]
fn request_to_stop_ends_as_the_agent_reports() {
    let causes = [
        (
            "",
            "cancel a",
            "cancelled 1 cancelled by an operator; its handler said: broken",
        ),
        ("expires=5s", "advance 5s\ntimers", "expired 1"),
        (
            "timeout=5s",
            "advance 5s\ntimers",
            "failed 1 timed out after 5s; its handler said: broken",
        ),
    ];
    for (limit, cause, stopped) in causes {
        for (report, expected) in [
            ("complete a", "completed 1"),
            ("fail a stopped", stopped),
            ("fail a retryable", "failed 1 broken"),
        ] {
            let mut world = cluster();
            play(&mut world, &format!("command a {limit}\ncommand b\n{cause}"));
            assert_eq!(shown(&world, "a"), "sent 1 stopping");
            assert_eq!(shown(&world, "b"), "pending 0 waits");
            play(&mut world, report);
            assert_eq!(shown(&world, "a"), expected);
        }
    }
}

#[test]
fn waiting_command_ends_at_once_and_a_started_one_does_not_expire() {
    let mut world = cluster();
    play(
        &mut world,
        "command a expires=5s\nack a\ncommand b\ncommand c expires=5s timeout=1s",
    );
    play(&mut world, "cancel b\nadvance 5s\ntimers");
    assert_eq!(shown(&world, "a"), "acknowledged 1 out");
    assert_eq!(shown(&world, "b"), "cancelled 0 cancelled by an operator");
    assert_eq!(shown(&world, "c"), "expired 0");
}

#[test]
fn command_that_may_have_run_is_never_cancelled() {
    let next_leader =
        "connect dev replica=two\ncampaign agent/dev replica=two\nconnect dev replica=two holds=current";
    for steps in [
        "cancel a\nexpire agent/dev".to_owned(),
        "expire agent/dev\ncancel a".to_owned(),
        "expire agent/dev\nadvance 9s\ntimers".to_owned(),
        format!("expire agent/dev\n{next_leader}\ncancel a\nfail a stopped"),
        format!("expire agent/dev\n{next_leader}\ncancel a\nresign dev"),
        "disconnect dev replica=one\nlost dev".to_owned(),
        "delete-agent dev force".to_owned(),
    ] {
        let mut world = cluster();
        play(&mut world, &format!("command a expires=9s\n{steps}"));
        let shown = shown(&world, "a");
        assert!(
            shown.starts_with("failed") && shown.contains("may have run"),
            "{steps}: {shown}"
        );
    }
}

#[test]
fn revoked_lease_holds_the_queue_until_its_ttl_is_over() {
    let mut world = cluster();
    play(&mut world, "command a\ncancel a\nrevoke-lease agent/dev");
    assert_eq!(shown(&world, "a"), "sent 1 stopping");
    play(&mut world, "expire agent/dev");
    assert!(shown(&world, "a").starts_with("failed"));
}

#[test]
fn replica_that_stops_in_order_returns_what_it_has_not_started() {
    let mut world = cluster();
    play(
        &mut world,
        "command a max-attempts=1 timeout=5s\nresign dev\nadvance 5s\ntimers",
    );
    assert_eq!(shown(&world, "a"), "sent 0 waits");
    lead(&mut world, "two");
    assert_eq!(shown(&world, "a"), "sent 1 out");
    play(&mut world, "cancel a\nresign dev");
    assert_eq!(shown(&world, "a"), "cancelled 0 cancelled by an operator");

    lead(&mut world, "three");
    play(&mut world, "command b max-attempts=1\nack b\nresign dev");
    assert!(shown(&world, "b").ends_with("may have run"));
}

#[test]
fn agent_without_a_replica_name_spends_only_acknowledged_attempts() {
    let mut world = World::new();
    play(
        &mut world,
        "init\nraise-level 3\nagent dev\ncommand once max-attempts=1\ncommand a max-attempts=2",
    );
    play(&mut world, "connect dev\nsent a");
    assert!(shown(&world, "once").starts_with("failed 0 agent dev has no replica name"));
    assert!(
        world
            .step("command refused max-attempts=1")
            .contains("no replica name")
    );

    play(&mut world, "connect dev\nconnect dev\nconnect dev");
    assert_eq!(shown(&world, "a"), "sent 1 out");
    play(&mut world, "ack a\nconnect dev\nconnect dev");
    assert_eq!(shown(&world, "a"), "acknowledged 2 out");
    play(&mut world, "ack a\ndisconnect dev");
    assert!(shown(&world, "a").ends_with("(attempt 2 of 2); it may have run"));
}

#[test]
fn replica_that_never_acknowledges_keeps_its_command() {
    let mut world = cluster();
    play(&mut world, "command a");
    for _ in 0..10 {
        play(&mut world, "advance 1m\ntimers");
    }
    assert_eq!(
        (shown(&world, "a").as_str(), command(&world, "a").unanswered),
        ("sent 1 out", 5)
    );
}

#[test]
fn cordon_and_silence_hold_the_next_command_but_not_the_running_one() {
    for (hold, release) in [
        ("cordon dev", "uncordon dev"),
        ("drain dev", "uncordon dev"),
        ("silent dev", "silent dev over"),
    ] {
        let mut world = cluster();
        play(
            &mut world,
            &format!("command a\ncommand b\nconnect dev replica=one holds=current\n{hold}\ncomplete a"),
        );
        assert_eq!(shown(&world, "b"), "pending 0 waits");
        play(&mut world, release);
        assert_eq!(shown(&world, "b"), "sent 1 out");
    }
    let mut world = cluster();
    play(
        &mut world,
        "command a\ncordon dev\nconnect dev replica=one holds=current",
    );
    let leading = world.state.agents().values().next().unwrap().leading().unwrap();
    assert_eq!(command(&world, "a").connection(), Some(leading.epoch));
}

#[test]
fn command_of_a_session_passes_a_cordon_and_keeps_its_time_limit() {
    let mut world = cluster();
    play(&mut world, "create s command=start\ncomplete start\ncordon dev");
    play(
        &mut world,
        "command a session=s\nack a\nstop s command=stop\nadvance 300s\noverdue a",
    );
    assert_eq!(
        shown(&world, "a"),
        "failed 1 the agent did not finish it within 300 s; it may have run"
    );
    assert_eq!(shown(&world, "stop"), "sent 1 out");
}

#[test]
fn retry_goes_behind_newer_commands_and_keeps_the_first_error() {
    let mut world = cluster();
    play(
        &mut world,
        "command old\nfail old error=first\ncommand new\nretry old",
    );
    assert_eq!(shown(&world, "old"), "pending 0 waits");
    assert!(command(&world, "old").seq > command(&world, "new").seq);
    play(&mut world, "complete new");
    for _ in 0..20 {
        play(&mut world, "fail old\nretry old");
    }
    let runs = &command(&world, "old").execution().unwrap().earlier_runs;
    let numbers: Vec<_> = runs.iter().map(|run| run.run).collect();
    assert_eq!(numbers, [1, 13, 14, 15, 16, 17, 18, 19, 20, 21]);
    assert_eq!(runs[0].error, "first");
}

#[test]
fn limit_of_the_sender_covers_the_retries_of_the_agent() {
    let mut world = cluster();
    play(
        &mut world,
        "command a max-attempts=2\nfail a retryable\nadvance 1s\nsent a\nfail a retryable",
    );
    assert_eq!(
        (shown(&world, "a").as_str(), command(&world, "a").run),
        ("failed 1 broken", 2)
    );
}

#[test]
fn commands_from_below_level_3_follow_the_rule_afterwards() {
    let started = || {
        let mut world = World::new();
        play(&mut world, "init\nraise-level 2\nagent dev");
        lead(&mut world, "one");
        play(&mut world, "command a\nsent a");
        assert!(world.step("cancel a").contains("may be executing"));
        play(&mut world, "ack a");
        world
    };
    let mut world = started();
    play(&mut world, "raise-level 3\nadvance 1h\ntimers\ncancel a");
    assert_eq!(shown(&world, "a"), "acknowledged 1 stopping");

    let mut world = started();
    play(&mut world, "expire agent/dev\nraise-level 3");
    lead(&mut world, "two");
    play(&mut world, "cancel a\nfail a stopped");
    assert!(shown(&world, "a").contains("may have run"));
}

#[test]
fn correction_of_the_clock_moves_a_timeout() {
    let mut world = cluster();
    play(&mut world, "command a timeout=1m\nack a\ncorrect-time 9h\ntimers");
    assert_eq!(shown(&world, "a"), "acknowledged 1 out");
    play(&mut world, "advance 1m\ntimers");
    assert_eq!(shown(&world, "a"), "acknowledged 1 stopping");
}
