//! Rules for hibernated sessions: the room that they hold, their wakes, drains, reverts and lost machines.

use regent_state::Operation;
use regent_state::operation::{JobResult, ReportJob};
use regent_types::Revision;

use crate::harness::script::play;
use crate::harness::step::upload;
use crate::harness::world::World;

/// Returns a cluster with a store and two agents with one place each. Alice's session `s` runs on `a`.
pub(crate) fn running(options: &str) -> World {
    let mut world = World::new();
    let steps = format!(
        r#"init
         admit 1
         store 1 bucket
         user alice
         template pauses cpu=100 memory=10 stop-after=1h
         template stops cpu=100 memory=10 spec={{"hibernate":"restart"}}
         template pauses-unsaved no-save
         template stops-unsaved no-save spec={{"hibernate":"restart"}}
         template writes folders=data:* spec={{"hibernate":"restart"}}
         template reads folders=data:lab
         agent a sessions=1 machine=m1 folders=data
         agent b sessions=1 machine=m2 folders=data
         connect a boot=one sessions=
         create s user=alice {options}
         obey a
         work a periodic
         connect b boot=two sessions="#
    );
    play(&mut world, &steps);
    world
}

fn asleep(options: &str) -> World {
    let mut world = running(options);
    play(&mut world, "hibernate s\nobey a");
    world
}

#[test]
fn paused_session_frees_cpu_and_wakes_only_in_place() {
    play(
        &mut asleep("template=pauses persistent"),
        "agents -> has 1/0m/10
         agent a sessions=2 cpu=100 machine=m1 region=eu
         create other template=pauses region=eu
         wake s -> has the paused program, but 100m CPU requested
         stop other
         place -> session s waking on a
         obey a -> wake_session s generation 1",
    );
}

#[test]
fn long_pause_frees_memory_after_the_confirmed_stop() {
    play(
        &mut asleep("template=pauses"),
        "advance 59m
         stop-hibernated s -> ok stale
         advance 1m
         timers -> stopped after a pause of 1h
         agents -> has 1/0m/10
         obey a -> stop_session s
         sessions -> s hibernated on no agent
         wake s
         obey a -> start_session s generation 2, uses home",
    );
}

#[test]
fn stopped_session_leaves_the_quota_until_it_wakes() {
    play(
        &mut asleep("template=stops"),
        "quota alice sessions=1 -> used 0/0m/0
         create other user=alice
         wake s -> alice has 1 of 1 sessions
         restart s -> alice has 1 of 1 sessions
         stop other
         cordon a
         wake s
         obey a -> wake_session s generation 1",
    );
}

#[test]
fn queued_wake_keeps_its_turn_and_its_quota() {
    play(
        &mut asleep("template=stops"),
        "create first -> on a
         wake s -> maximum of 1 sessions
         hibernate s -> waking cancelled
         wake s -> s waking
         quota alice sessions=1
         create own user=alice -> on b
         stop first
         place -> waiting for room in the quota of alice
         stop own
         cordon b
         create late -> its free room goes to a queued session
         place
         obey a -> wake_session s",
    );
}

#[test]
fn failed_wake_keeps_its_room_until_a_stop() {
    play(
        &mut asleep("template=stops"),
        "wake s command=w
         sent w
         fail w
         agents -> has 1/100m/10
         obey a -> stop_session s
         sessions -> s hibernated on no agent (waking failed",
    );
}

#[test]
fn wake_on_another_agent_waits_for_the_final_save() {
    play(
        &mut asleep("template=stops persistent"),
        "create other -> on a
         wake s -> moved to agent b with its home
         obey a -> stop_session s
         work b
         sessions -> s pending on b, generation 1
         work a
         work b
         obey b -> start_session s generation 2, uses home",
    );
}

#[test]
fn final_save_lets_a_wake_leave_an_offline_agent() {
    play(
        &mut asleep("template=stops persistent"),
        "work a
         disconnect a
         wake s
         work b
         obey b -> start_session s generation 2, uses home",
    );
}

#[test]
fn wake_in_place_outdates_the_final_save() {
    play(
        &mut asleep("template=stops persistent"),
        "work a
         wake s
         obey a -> wake_session s
         hibernate s
         obey a
         disconnect a
         advance 1m
         host-timeout a
         wake s -> s waking on a
         place -> ok 0 changed
         restart s from-save
         place -> s pending on b",
    );
}

#[test]
fn save_that_began_before_a_wake_is_not_final() {
    let mut world = asleep("template=stops persistent");
    let agent = "a".parse().unwrap();
    let home = world.state.home_work(&agent)[0].home_id;
    let job = world
        .state
        .home_job(&world.state.saved_home(home).unwrap(), &agent, false)
        .unwrap();
    play(&mut world, "wake s\nobey a\nhibernate s\nobey a");

    let repository = job.repository.unwrap().id;
    let output = world.apply(Operation::ReportJob(ReportJob {
        agent,
        home,
        ticket: job.ticket,
        origin: Revision(0),
        upload: Some(upload(&world.state, &repository)),
        repository: Some(repository),
        size: None,
        result: JobResult::Saved {
            save: "f".repeat(64).parse().unwrap(),
            bytes: 1,
            used: 1,
            exact: true,
            last: true,
            recent: true,
            read_errors: false,
            changing: String::new(),
            skipped: None,
        },
    }));
    assert!(output.contains("ok done"), "{output}");
    play(&mut world, "disconnect a\nwake s -> s waking on a");
}

#[test]
fn drain_moves_the_home_and_leaves_the_session_asleep() {
    for options in ["pauses", "stops", "pauses persistent", "stops persistent"] {
        play(
            &mut asleep(&format!("template={options}")),
            "drain a deadline=1s
             advance 1s
             timers
             obey a -> stop_session s
             work a
             timers
             work b
             work a
             sessions -> s hibernated on no agent
             delete-agent a
             wake s
             obey b -> start_session s generation 2, uses home",
        );
    }
}

#[test]
fn session_with_an_unsaved_home_outlasts_a_drain() {
    for template in ["pauses", "stops"] {
        play(
            &mut asleep(&format!("template={template}-unsaved")),
            "drain a deadline=1s
             advance 1s
             timers
             obey a -> stop_session s
             delete-agent a -> homes of sleeping sessions
             wake s -> s waking on no agent
             uncordon a
             place
             obey a -> start_session s generation 2, uses home",
        );
    }
}

#[test]
fn failing_save_keeps_a_wake_on_its_agent() {
    play(
        &mut asleep("template=stops persistent"),
        "create other -> on a
         work a error=unreadable
         wake s -> s waking on a
         drain a
         timers
         stop other
         obey a -> stop_session s
         place
         obey a -> start_session s generation 2, uses home",
    );
}

#[test]
fn session_leaves_a_lost_machine_asleep() {
    for (options, loss) in [
        ("stops restore", "host-timeout"),
        ("stops replace", "host-timeout"),
        ("stops", "lost"),
    ] {
        let steps = format!(
            "disconnect a
             advance 1m
             {loss} a -> s hibernated on no agent
             wake s
             work b
             obey b -> start_session s generation 2, uses home"
        );
        play(&mut asleep(&format!("persistent template={options}")), &steps);
    }
}

#[test]
fn exclusive_session_hibernates_by_a_stop() {
    play(
        &mut running("template=pauses exclusive"),
        "hibernate s command=h -> stop_session s
         cancel h -> cannot be cancelled
         sent h
         complete h -> lease.released
         sessions -> s hibernated on no agent
         wake s -> lease.granted
         obey a -> start_session s generation 2, uses home",
    );
}

#[test]
fn revert_leaves_the_session_asleep() {
    for template in ["pauses", "stops"] {
        play(
            &mut running(&format!("template={template} home=mine")),
            "save-home mine user=alice snapshot=one
             work a
             hibernate s
             obey a
             revert-home mine one user=alice
             obey a -> stop_session s
             work a -> Reverted
             work a
             sessions -> s hibernated on no agent
             wake s
             obey a -> start_session s generation 2, uses home",
        );
    }
}

#[test]
fn only_its_owner_moves_a_writer_from_a_lost_machine() {
    for policy in ["restore", "replace"] {
        play(
            &mut running(&format!("template=writes persistent {policy}")),
            "disconnect a
             advance 1m
             host-timeout a
             sessions -> s running on a
             as=alice restart s from-save -> s pending on b",
        );
    }
}

#[test]
fn readers_and_ended_writers_leave_a_lost_machine() {
    let loss = "disconnect a\nadvance 1m\nhost-timeout a";
    play(
        &mut running("template=reads replace"),
        &format!("{loss} -> s pending on b"),
    );
    play(
        &mut asleep("template=writes replace"),
        &format!("{loss} -> s hibernated on no agent"),
    );
    play(
        &mut running("template=writes exclusive"),
        &format!("{loss}\nexpire host/a -> s pending on b"),
    );
}

#[test]
fn update_moves_the_session_to_an_agent_with_room() {
    play(
        &mut running("template=pauses persistent"),
        "agent a memory=10 machine=m1
         update s memory=20 -> s restarting on a
         agents -> has 1/100m/10
         obey a -> stop_session s
         place
         work a
         work b
         obey b -> start_session s generation 2, uses home
         agents -> has 1/100m/20",
    );
}
