//! Programs are stopped only if they can start again, and paused ones as late as possible.

use crate::harness::script::{play, settle, two_machines};
use crate::harness::world::World;

/// Causes for which the session of [`running`] cannot start again.
const CAUSES: [&str; 2] = ["delete-secret key user=alice as=alice", "template t users=admin"];

/// Returns a cluster with the saved session `s` on agent `a`. Agent `b` has room for it.
fn running(kind: &str, spec: &str) -> World {
    let mut world = two_machines();
    play(
        &mut world,
        &format!(
            "secret key user=alice as=alice
             template t spec={{{spec}}}
             create s template=t user=alice as=alice secrets=A:key persistent {kind}
             obey a
             save-home t user=alice snapshot=first
             work a
             uncordon b"
        ),
    );
    world
}

/// Regression: a drain stopped a session whose secret was deleted, and it could not start again.
#[test]
fn no_way_stops_a_session_that_cannot_start_again() {
    let stops = r#""hibernate":"restart""#;
    let ways = [
        ("", "", "restart s -> rejected"),
        ("", "", "restart s empty-home -> rejected"),
        ("", "", "update s secrets=A:key -> rejected"),
        ("", "", "update s secrets=A:key memory=1Gi -> rejected"),
        ("", "", "revert-home t first user=alice -> rejected"),
        ("", stops, "hibernate s -> rejected"),
        ("exclusive", "", "hibernate s -> rejected"),
        ("replace", "", "drain a"),
        ("exclusive", "", "drain a"),
        ("", "", "drain a deadline=1m\nadvance 1m"),
        ("replace", "", "drain a\nmove s -> rejected"),
        ("", "", "hibernate s\nobey a\ndrain a"),
        ("", "", "disconnect a\nrestart s from-save -> rejected"),
        ("replace", "", "disconnect a\nadvance 1m"),
        ("restore", "", "disconnect a\nadvance 1m"),
        (
            "restore",
            "",
            "hibernate s\nobey a\ndisconnect a\nadvance 1m\ntimers\nwake s -> rejected",
        ),
    ];
    for cause in CAUSES {
        for (kind, spec, way) in ways {
            let mut world = running(kind, spec);
            play(&mut world, &format!("{cause}\n{way}"));
            settle(&mut world);
            let sessions = world.step("sessions");
            let is_kept = ["running", "hibernated"].map(|state| format!("s {state} on a, generation 1"));
            assert!(
                is_kept.iter().any(|kept| sessions.contains(kept)),
                "{cause}; {kind} {way}: {sessions}"
            );
            assert!(
                !world.step("commands").contains("stop_session"),
                "{cause}; {kind} {way}"
            );
        }
    }
}

#[test]
fn deletion_own_deadlines_and_fencing_still_end_it() {
    let ways = [
        ("", "", "stop s"),
        ("max=1h", "", "advance 1h"),
        ("idle=1h", r#""hibernate":"restart""#, "advance 1h"),
        ("exclusive", "", "expire host/a"),
        ("", "", "disconnect a\nlost a"),
    ];
    for cause in CAUSES {
        for (kind, spec, way) in ways {
            let mut world = running(kind, spec);
            play(&mut world, &format!("{cause}\n{way}"));
            settle(&mut world);
            let sessions = world.step("sessions");
            assert!(!sessions.contains("running"), "{cause}; {kind} {way}: {sessions}");
        }
    }
}

#[test]
fn drain_continues_once_the_session_can_start() {
    let mut world = running("replace", "");
    play(&mut world, &format!("{}\ndrain a", CAUSES[0]));
    settle(&mut world);
    assert_eq!(world.state.kept_in_drain(&"a".parse().unwrap()).count(), 1);
    play(&mut world, "secret key user=alice as=alice");
    settle(&mut world);
    play(&mut world, "sessions -> s running on b");
}

/// Regression: the paused program was killed at the beginning of the drain.
#[test]
fn paused_program_stays_until_the_deadline_of_a_drain() {
    for kind in ["", "replace"] {
        let mut world = running(kind, "");
        play(
            &mut world,
            "hibernate s\nobey a\ndrain a deadline=1h\nadvance 59m",
        );
        settle(&mut world);
        play(
            &mut world,
            "sessions -> s hibernated on a\nstop-hibernated s -> ok stale\nadvance 1m",
        );
        settle(&mut world);
        play(&mut world, "sessions -> s hibernated on no agent");
    }
}

/// Regression: the agent returned after its host timeout, and had to kill the paused program.
#[test]
fn paused_program_waits_for_a_lost_agent_until_its_wake() {
    for kind in ["restore", "replace"] {
        let lost = || {
            let mut world = running(kind, "");
            play(&mut world, "hibernate s\nobey a\ndisconnect a\nadvance 1h");
            settle(&mut world);
            world
        };
        play(
            &mut lost(),
            "connect a boot=1 sessions=s:hibernated:1
             wake s
             obey a -> wake_session s generation 1",
        );
        let mut world = lost();
        play(&mut world, "wake s");
        settle(&mut world);
        play(&mut world, "sessions -> s running on b, generation 2");
    }
}

/// Regression: an update moved the session without a file that no save could take.
#[test]
fn update_does_not_move_away_from_unsaved_files() {
    let grow = "agent a machine=a memory=1Gi\nupdate s secrets=A:key memory=2Gi";
    let mut world = running("", "");
    play(
        &mut world,
        &format!("work a periodic skipped=sparse\n{grow} -> no save has these files: sparse"),
    );
    play(&mut world, "sessions -> s running on a, generation 1");

    // Only the final save shows the file.
    let mut world = running("", "");
    play(
        &mut world,
        &format!("{grow}\nobey a\nplace\nwork a skipped=sparse\nwork b"),
    );
    play(
        &mut world,
        "sessions -> no save has these files: sparse\nhomes -> on a",
    );
}

#[test]
fn drain_says_which_files_it_has_left_behind() {
    let mut world = running("", "");
    play(
        &mut world,
        "stop s\nobey a\ndrain a\nwork a skipped=sparse\ntimers\nwork b",
    );
    play(
        &mut world,
        "create n template=t user=alice persistent -> without files that could not be saved, and are only on agent a: sparse",
    );
}
