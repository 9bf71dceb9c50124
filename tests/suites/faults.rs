//! The suite `faults`: causes every kind of fault once, and proves that the checkers detect violations.
//!
//! Each proof breaks one rule in all nodes (see `regent_faults`). The responsible checker must report this,
//! based only on what the clients recorded. As a control, a run with the same injected faults and no broken rule
//! must pass.

use std::time::Duration;

use regent_harness::network::Cut;
use regent_history::{fencing, lease, monotonic, register, retry};

use crate::faults::plan::{Change, Fault, Plan, Round, Target};
use crate::faults::run::{Outcome, RunOptions, run};
use crate::faults::{Args, RECOVERY_TIMEOUT, network, run_with};

/// Timeout of a proof. Far above the usual time, because some violations are visible only in few rounds.
const DETECTION_TIMEOUT: Duration = Duration::from_mins(6);

/// A broken rule and the checker that must detect it.
struct Proof {
    seeded_fault: &'static str,
    /// Checker that must report the violation.
    checker: &'static str,
    /// Injected faults that make the violation visible. They are repeated until it is detected.
    injected: fn() -> Vec<Fault>,
    /// Duration of each fault.
    duration: Duration,
}

const ACKNOWLEDGED_BEFORE_SYNCED: Proof = Proof {
    seeded_fault: "acknowledged-before-synced",
    checker: register::CHECKER,
    injected: || vec![Fault::KillAll],
    duration: Duration::from_millis(300),
};

const VOTE_NOT_PERSISTED: Proof = Proof {
    seeded_fault: "vote-not-persisted",
    checker: monotonic::CHECKER,
    injected: || vec![Fault::Transfers(Duration::from_millis(200)), Fault::KillAll],
    duration: Duration::from_secs(1),
};

const STALE_READ: Proof = Proof {
    seeded_fault: "stale-read",
    checker: register::CHECKER,
    injected: || vec![Fault::Partition(vec![Target::Leader])],
    duration: Duration::from_secs(2),
};

const LEASE_CLOCK_LIVES_ON: Proof = Proof {
    seeded_fault: "lease-clock-lives-on",
    checker: lease::CHECKER,
    injected: || vec![Fault::Transfers(Duration::from_secs(4))],
    duration: Duration::from_secs(14),
};

const KEEPALIVE_UNCONFIRMED: Proof = Proof {
    seeded_fault: "keepalive-unconfirmed",
    checker: lease::CHECKER,
    injected: || vec![Fault::Partition(vec![Target::Leader])],
    duration: Duration::from_secs(8),
};

const FOREIGN_EXPIRY: Proof = Proof {
    seeded_fault: "foreign-expiry",
    checker: lease::CHECKER,
    injected: || vec![Fault::Freeze(vec![Target::Leader])],
    duration: Duration::from_secs(5),
};

/// A node sends a request to the leader, and the leader executes it, but the node does not receive the response.
const RETRY_APPLIED_TWICE: Proof = Proof {
    seeded_fault: "retry-applied-twice",
    checker: retry::CHECKER,
    injected: || {
        let node = |node| Fault::OneWay(Target::Node(node), Cut::Receiving);
        (0..3).map(node).collect()
    },
    duration: Duration::from_secs(2),
};

const SNAPSHOT_DROPS_TABLE: Proof = Proof {
    seeded_fault: "snapshot-drops-table",
    checker: lease::CHECKER,
    injected: || vec![Fault::KillAll],
    duration: Duration::from_millis(300),
};

/// The isolated node still accepts reports from its agents for a third of their stale time. The reports reach the
/// leader when the network is restored.
const EPOCH_UNCHECKED: Proof = Proof {
    seeded_fault: "epoch-unchecked",
    checker: fencing::CHECKER,
    injected: || vec![Fault::Partition(vec![Target::Follower])],
    duration: Duration::from_secs(1),
};

/// Only nodes that join have the fault. Clients read from them from the start, while most of the log is still
/// missing there.
const STALE_READ_OF_A_NEW_NODE: Proof = Proof {
    seeded_fault: "stale-read",
    checker: register::CHECKER,
    injected: || vec![Fault::Join, Fault::Leave(Target::Follower)],
    duration: Duration::from_millis(300),
};

const ALL: [Proof; 9] = [
    ACKNOWLEDGED_BEFORE_SYNCED,
    VOTE_NOT_PERSISTED,
    STALE_READ,
    LEASE_CLOCK_LIVES_ON,
    KEEPALIVE_UNCONFIRMED,
    FOREIGN_EXPIRY,
    RETRY_APPLIED_TWICE,
    SNAPSHOT_DROPS_TABLE,
    EPOCH_UNCHECKED,
];

impl Proof {
    fn rounds(&self) -> impl Iterator<Item = Round> {
        let duration = self.duration;
        (self.injected)().into_iter().map(move |fault| Round {
            number: 0,
            faults: vec![fault],
            duration,
            pause: Duration::from_secs(1),
        })
    }

    /// Breaks the rule and injects the faults until the checker reports a violation. Panics after a timeout.
    fn assert_detected(&self) {
        let started = std::time::Instant::now();
        let rounds = self.rounds().collect();
        let outcome = run_rounds(rounds, |options| RunOptions {
            duration: DETECTION_TIMEOUT,
            seeded_fault: Some(self.seeded_fault),
            // A cluster with a broken rule need not recover.
            recovery_timeout: Duration::from_secs(1),
            stop_on: Some(self.checker),
            ..options
        });
        let (fault, checker) = (self.seeded_fault, self.checker);
        let seen = outcome
            .violations
            .iter()
            .find(|violation| violation.checker == checker);
        let seen = seen.unwrap_or_else(|| {
            panic!(
                "{checker:?} did not detect {fault}; reported violations: {:?}",
                outcome.violations
            )
        });
        eprintln!(
            "{fault} was detected after {} s: {seen}",
            started.elapsed().as_secs()
        );
        let _ = std::fs::remove_dir_all(outcome.folder);
    }
}

/// Runs a cluster of three nodes with these rounds.
fn run_rounds(mut rounds: Vec<Round>, with: impl FnOnce(RunOptions) -> RunOptions) -> Outcome {
    let joins = rounds.iter().any(|round| round.faults.contains(&Fault::Join));
    let plan = Plan {
        proxied: false,
        clocks: false,
        change: if joins { Change::Members } else { Change::Nothing },
        ..Plan::new(1, Some(3))
    };
    let network = network(&plan);
    for (round, number) in rounds.iter_mut().zip(0..) {
        round.number = number;
    }
    let options = RunOptions {
        plan,
        duration: Duration::ZERO,
        min_rounds: rounds.len() as u64,
        rounds: Some(rounds),
        seeded_fault: None,
        recovery_timeout: RECOVERY_TIMEOUT,
        stop_on: None,
    };
    run(network, with(options))
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn same_faults_without_a_broken_rule_pass() {
    let rounds = ALL.iter().flat_map(Proof::rounds).collect();
    let outcome = run_rounds(rounds, |options| options);
    assert!(outcome.violations.is_empty(), "{:#?}", outcome.violations);
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn acknowledgement_before_sync_is_detected() {
    ACKNOWLEDGED_BEFORE_SYNCED.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn unpersisted_vote_is_detected() {
    VOTE_NOT_PERSISTED.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn stale_read_is_detected() {
    STALE_READ.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn stale_read_on_a_joining_node_is_detected() {
    STALE_READ_OF_A_NEW_NODE.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn reused_lease_clock_is_detected() {
    LEASE_CLOCK_LIVES_ON.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn keepalive_by_a_deposed_leader_is_detected() {
    KEEPALIVE_UNCONFIRMED.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn lease_expiry_by_a_deposed_leader_is_detected() {
    FOREIGN_EXPIRY.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn retry_that_is_applied_twice_is_detected() {
    RETRY_APPLIED_TWICE.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn snapshot_without_a_table_is_detected() {
    SNAPSHOT_DROPS_TABLE.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn report_with_an_outdated_epoch_is_detected() {
    EPOCH_UNCHECKED.assert_detected();
}

#[test]
#[ignore = "minutes: tests/suites/run.sh faults"]
fn every_kind_of_fault_finds_no_violation() {
    run_with(&Args {
        seconds: Some(0),
        seed: Some(2),
        nodes: Some(3),
        once_each: true,
    });
}

#[test]
#[ignore = "runs for any time: just faults"]
fn long() {
    run_with(&Args::parse(
        &std::env::var("REGENT_TEST_FAULTS").unwrap_or_default(),
    ));
}
