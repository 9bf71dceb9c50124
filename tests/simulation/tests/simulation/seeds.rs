//! Runs a few short seeds and the checks of availability. `just simulate` runs thousands.

use std::process::{Command, Output};

fn simulate(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(args)
        .env("RUST_LOG", "off")
        .output()
        .unwrap()
}

fn text(output: &Output) -> String {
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

/// Syncs of 150 ms or a round trip of 60 ms left the cluster without a leader, and a frozen node cost an agent its lease.
#[test]
#[ignore = "takes minutes, together with the other long simulations"]
fn slow_disks_and_default_ttls_tolerate_any_one_fault() {
    let run = simulate(&["--availability", "300:0"]);
    assert!(run.status.success(), "{}", text(&run));
}

#[test]
#[ignore = "takes minutes, together with the other long simulations"]
fn slow_disks_in_distant_zones_tolerate_any_one_fault() {
    let run = simulate(&["--availability", "1000:200"]);
    assert!(run.status.success(), "{}", text(&run));
}

#[test]
fn too_slow_network_is_reported_with_the_flag() {
    let output = text(&simulate(&["--availability", "0:600"]));
    assert!(output.contains("the round trip to node 2 takes"), "{output}");
    assert!(output.contains("raise --election-timeout"), "{output}");
}
