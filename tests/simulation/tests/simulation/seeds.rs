//! Runs a few short seeds. `just simulate` runs thousands.

use std::process::{Command, Output};

pub(crate) fn simulate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(args)
        .env("RUST_LOG", "off")
        .output()
        .unwrap()
}

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn five_seeds_pass() {
    let run = simulate(&["--seeds", "5", "--seconds", "10"]);
    let output = text(&run);
    assert!(run.status.success(), "{output}");
    assert_eq!(
        output
            .lines()
            .filter(|line| line.contains(": passed after"))
            .count(),
        5,
        "{output}"
    );
}

/// Runs seeds until a session has moved to another agent, which happens in most of them.
#[test]
fn exclusive_sessions_move_and_never_run_twice() {
    let has_moved = (1..=10).any(|seed: u64| {
        let run = simulate(&["--exclusive", "--seed", &seed.to_string(), "--seconds", "20"]);
        let output = text(&run);
        assert!(run.status.success(), "{output}");
        output.contains(" moves after fencing") && !output.contains(" 0 moves after fencing")
    });
    assert!(has_moved, "no session moved after its watchdog had ended it");
}

#[test]
fn records_of_commands_agree_with_their_handlers() {
    let run = simulate(&["--commands", "--seeds", "3", "--seconds", "20"]);
    let output = text(&run);
    assert!(run.status.success(), "{output}");
    for status in ["completed", "failed", "cancelled", "expired"] {
        assert!(
            output.contains(&format!("{status:?}")),
            "no command is {status}: {output}"
        );
    }
    assert!(
        output.matches(" 0 completed rollouts").count() < 3,
        "no rollout has completed: {output}"
    );
}

/// Guarantees that a failed seed can be reproduced: all machines receive the same bytes again.
#[test]
fn same_seed_gives_the_same_run() {
    let trace = || {
        let output = text(&simulate(&["--seed", "77", "--seconds", "3"]));
        let trace = output
            .split("trace ")
            .nth(1)
            .and_then(|rest| rest.split(';').next());
        trace.unwrap_or_else(|| panic!("{output}")).to_owned()
    };
    let first = trace();
    assert_eq!(first, trace());
    let other = text(&simulate(&["--seed", "78", "--seconds", "3"]));
    assert!(!other.contains(&first), "another seed gives another run: {other}");
}
