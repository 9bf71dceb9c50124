//! The suite `simulation`: broken rules that show only in rare situations, for example a power cut between an
//! acknowledgement and its sync, or a node that leads, loses the leadership and leads again within one tenure.

use regent_history::{digest, effects, lease, monotonic, register};
use regent_simulation::observer::UNEXPECTED_EXIT;
use regent_simulation::verdict::{API_RESPONSES, PANICS};

use crate::faults::{assert_detected, assert_detected_with};

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn acknowledgement_before_sync_is_detected() {
    // The leader may also exit because a follower lost an entry that it had acknowledged. Votes can be lost as
    // well.
    assert_detected(
        "acknowledged-before-synced",
        60,
        60,
        &[
            digest::CHECKER,
            register::CHECKER,
            monotonic::CHECKER,
            UNEXPECTED_EXIT,
            PANICS,
        ],
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn reused_lease_clock_is_detected() {
    assert_detected("lease-clock-lives-on", 40, 60, &[lease::CHECKER]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn unconfirmed_keepalive_is_detected() {
    assert_detected("keepalive-unconfirmed", 40, 60, &[lease::CHECKER]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn lease_expiry_by_a_deposed_leader_is_detected() {
    assert_detected("foreign-expiry", 60, 60, &[lease::CHECKER]);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn second_copy_after_a_lost_folder_is_detected() {
    assert_detected_with(
        // In seed 1, the check of fencing tokens ends the run before two copies overlap.
        &["--exclusive", "--seed", "2"],
        "not-found-trusted",
        60,
        60,
        &[effects::ONE_PROCESS],
    );
}

#[test]
#[ignore = "minutes: tests/suites/run.sh simulation"]
fn early_refusal_is_detected() {
    assert_detected("early-refusal", 60, 60, &[API_RESPONSES]);
}
