//! Tests that the simulation detects broken rules.
//!
//! Each test breaks one rule on purpose, and the right checker must report it within some seeds. The suite `simulation` has
//! the rules that need more seeds.

use std::process::Command;

use regent_history::{commands, digest, effects, lease, monotonic, register};
use regent_simulation::observer::{NO_GAPS, UNEXPECTED_EXIT};
use regent_simulation::verdict::{ONE_EFFECT, PANICS};

use crate::seeds::{simulate, text};

pub(crate) fn assert_detected(fault: &str, seeds: u64, seconds: u64, by: &[&str]) {
    assert_detected_with(&[], fault, seeds, seconds, by);
}

pub(crate) fn assert_detected_with(flags: &[&str], fault: &str, seeds: u64, seconds: u64, by: &[&str]) {
    let (seeds, seconds) = (seeds.to_string(), seconds.to_string());
    let run = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args([
            "--seeds",
            &seeds,
            "--seconds",
            &seconds,
            "--jobs",
            "1",
            "--stop",
            "--fault",
            fault,
        ])
        .args(flags)
        .env("RUST_LOG", "off")
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&run.stdout);
    assert!(!run.status.success(), "{fault} was not detected: {output}");
    let failed: Vec<&str> = output
        .lines()
        .skip_while(|line| !line.contains(": FAILED"))
        .collect();
    let found = failed
        .iter()
        .any(|line| by.iter().any(|checker| line.starts_with(&format!("{checker}: "))));
    assert!(
        found,
        "{fault} was detected by another checker: {}",
        failed.join("\n")
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn unpersisted_vote_is_detected() {
    // After a restart the term of the node is lower. If this is not visible immediately, the node refuses to start
    // because its log contradicts its vote, or openraft finds two leaders in one term.
    assert_detected(
        "vote-not-persisted",
        40,
        10,
        &[monotonic::CHECKER, UNEXPECTED_EXIT, PANICS],
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn snapshot_without_a_table_is_detected() {
    assert_detected("snapshot-drops-table", 60, 20, &[digest::CHECKER]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn stale_read_is_detected() {
    assert_detected("stale-read", 100, 25, &[register::CHECKER]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn retry_that_is_applied_twice_is_detected() {
    assert_detected("retry-applied-twice", 60, 20, &[ONE_EFFECT]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn second_copy_of_an_exclusive_session_is_detected() {
    assert_detected_with(
        &["--exclusive"],
        "host-lease-ignored",
        20,
        20,
        &[effects::ONE_PROCESS],
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn commands_that_the_cluster_ends_or_repeats_by_itself_are_detected() {
    let contradiction: &[&str] = &[commands::TRUTH, commands::ORDER];
    for (fault, checkers) in [
        ("attempts-uncounted", &[commands::ATTEMPTS][..]),
        ("timed-out-while-out", contradiction),
        ("cancelled-while-out", contradiction),
    ] {
        assert_detected_with(&["--commands"], fault, 20, 30, checkers);
    }
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn set_without_its_parent_is_detected() {
    assert_detected("parent-unchecked", 60, 20, &[NO_GAPS]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn expiry_that_a_later_leadership_appends_is_detected() {
    assert_detected_with(
        &["--stalled-leader"],
        "appended-by-any-leader",
        4,
        0,
        &[lease::CHECKER],
    );
    let run = simulate(&["--stalled-leader", "--seeds", "4"]);
    assert!(run.status.success(), "{}", text(&run));
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn snapshot_between_parts_is_detected() {
    // The node finds all later sets void, so its log time also stays behind.
    assert_detected(
        "snapshot-between-parts",
        60,
        20,
        &[digest::CHECKER, monotonic::CHECKER],
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh consensus"]
fn read_of_uncommitted_state_is_detected() {
    assert_detected("uncommitted-read", 60, 20, &[register::CHECKER]);
}
