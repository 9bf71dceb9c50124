//! A session with `restart: never` runs once, whatever interrupts it.

use crate::harness::script::{play, settle, two_machines};

/// Ways in which a program ends without having chosen to.
const INTERRUPTIONS: [(&str, &str); 8] = [
    ("", "disconnect a\nconnect a boot=2 sessions="),
    ("", "report a s failed exit=evicted"),
    ("", "hibernate s\nobey a\nconnect a boot=2 sessions="),
    ("persistent", "drain a deadline=1m\nadvance 1m"),
    (
        "persistent",
        "hibernate s\nobey a\ndrain a deadline=1m\nadvance 1m",
    ),
    ("exclusive", "report a s failed exit=fenced"),
    ("exclusive", "expire host/a"),
    ("exclusive", "drain a deadline=1m\nadvance 1m"),
];

/// Regression: a job that had finished during a shutdown ran again after the boot.
#[test]
fn no_interruption_starts_a_second_run() {
    for (kind, interruption) in INTERRUPTIONS {
        let mut world = two_machines();
        play(
            &mut world,
            &format!("create s restart=never {kind}\nobey a\nuncordon b\n{interruption}"),
        );
        settle(&mut world);
        let session = world.state.session(&"s".parse().unwrap()).unwrap();
        assert!(
            session.state.is_final() && session.generation == 1,
            "{interruption}: {session:?}"
        );
    }
}

#[test]
fn session_without_a_policy_returns_and_counts_the_start() {
    for (kind, interruption) in INTERRUPTIONS {
        if interruption.starts_with("hibernate") {
            continue;
        }
        let mut world = two_machines();
        play(
            &mut world,
            &format!("create s {kind}\nobey a\nuncordon b\n{interruption}"),
        );
        if interruption.starts_with("expire") {
            play(&mut world, "connect a boot=1 sessions=");
        }
        settle(&mut world);
        let sessions = world.step("sessions");
        assert!(
            sessions.contains("running") && sessions.contains("generation 2"),
            "{interruption}: {sessions}"
        );
        play(&mut world, "restarts s -> 1 restarts");
    }
}

#[test]
fn exit_during_a_shutdown_is_recorded_after_the_boot() {
    for (kind, meanwhile) in [("", "advance 1m"), ("exclusive", "expire host/a")] {
        play(
            &mut two_machines(),
            &format!(
                "create s restart=never {kind}
                 obey a
                 shutting-down a
                 disconnect a
                 {meanwhile}
                 connect a boot=2 sessions=s:exited:1:0
                 sessions -> s terminated on a, generation 1
                 exit s -> Code(0)"
            ),
        );
    }
}

#[test]
fn only_a_policy_beside_never_moves_the_session() {
    for (flags, expected) in [
        ("template=moves", "on a, generation 1"),
        ("replace", "on b, generation 2"),
    ] {
        play(
            &mut two_machines(),
            &format!(
                "template moves replace
                 create s restart=never {flags}
                 obey a
                 uncordon b
                 disconnect a
                 advance 1m
                 timers
                 sessions -> {expected}"
            ),
        );
    }
}

/// Regression: a look at the files of a stopped job woke it, and so ran it again.
#[test]
fn wake_does_not_run_a_stopped_job_again() {
    play(
        &mut two_machines(),
        r#"template stopping spec={"hibernate":"restart"}
         create s restart=never template=stopping
         obey a
         hibernate s
         obey a
         wake s -> `regent session restart` runs it again
         restart s -> generation 2"#,
    );
}
