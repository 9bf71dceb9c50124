//! Injects faults into a real cluster while clients use it, and checks what the clients observed.
//!
//! The cluster consists of nodes on separate hosts, an agent with three replicas, and clients of every node.
//! Members join and leave during the run. A seed determines the faults and their order (`plan`). The clients
//! record their calls. Afterwards the checkers in the package `regent-history`, which know nothing about Regent,
//! judge these records (`verdict`).
//!
//! CI includes one short run. `just faults --seconds N --seed S` runs for any time. The suite `faults` tests the
//! checkers: each proof breaks one rule on purpose, and the responsible checker must report a violation.

pub(crate) mod cluster;
mod members;
pub(crate) mod nemesis;
mod node_table;
pub(crate) mod plan;
pub(crate) mod proxy;
mod resources;
pub(crate) mod run;
pub(crate) mod verdict;
mod workload;

use std::time::Duration;

use regent_harness::network::Network;
use regent_harness::{require_programs, strace};

use crate::faults::cluster::Cluster;
use crate::faults::plan::{Plan, random_seed};
use crate::faults::run::{RunOptions, run};

/// Duration of the run in CI.
const SHORT_RUN: Duration = Duration::from_secs(45);
/// Default duration of `just faults`.
const DEFAULT_DURATION: Duration = Duration::from_mins(5);
/// Time within which all nodes must serve again after the last fault was healed. Late in a run, a debug build needs
/// several seconds to load its snapshot. The benchmarks measure the speed of a recovery.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `just faults`.
#[derive(Debug, Default)]
pub(crate) struct Args {
    pub(crate) seconds: Option<u64>,
    pub(crate) seed: Option<u64>,
    pub(crate) nodes: Option<usize>,
    /// Runs until each kind of fault has occurred once.
    pub(crate) once_each: bool,
}

impl Args {
    pub(crate) fn parse(text: &str) -> Self {
        let mut args = Self::default();
        let words: Vec<&str> = text.split_whitespace().collect();
        for pair in words.chunks(2) {
            let number = |what: &str| {
                let value = pair.get(1).and_then(|value| value.parse::<u64>().ok());
                value.unwrap_or_else(|| panic!("{what} takes a number"))
            };
            match pair[0] {
                "--seconds" => args.seconds = Some(number("--seconds")),
                "--seed" => args.seed = Some(number("--seed")),
                "--nodes" => args.nodes = Some(usize::try_from(number("--nodes")).unwrap()),
                other => panic!("unknown argument {other}; use --seconds N, --seed S or --nodes N"),
            }
        }
        args
    }
}

/// Creates the network of a plan. Panics if this machine lacks a tool for one of the faults.
pub(crate) fn network(plan: &Plan) -> Network {
    strace::require();
    require_programs(&[cluster::FAKETIME]);
    Network::new(Cluster::host_count(plan))
}

pub(crate) fn run_with(args: &Args) {
    let seed = args.seed.unwrap_or_else(random_seed);
    let duration = args.seconds.map_or(DEFAULT_DURATION, Duration::from_secs);
    let plan = Plan::new(seed, args.nodes);
    let network = network(&plan);
    let options = RunOptions {
        min_rounds: if args.once_each { plan.once_each() } else { 1 },
        plan,
        duration,
        rounds: None,
        seeded_fault: None,
        recovery_timeout: RECOVERY_TIMEOUT,
        stop_on: None,
    };
    let outcome = run(network, options);
    assert!(
        outcome.violations.is_empty(),
        "violations with seed {seed}; reproduce with: just faults --seed {seed} --seconds {}{}\n{}",
        duration.as_secs(),
        args.nodes.map_or_default(|nodes| format!(" --nodes {nodes}")),
        outcome
            .violations
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("\n")
    );
}

#[test]
#[ignore = "needs root, strace and libfaketime"]
fn short_run_finds_no_violation() {
    run_with(&Args {
        seconds: Some(SHORT_RUN.as_secs()),
        seed: Some(2),
        nodes: Some(3),
        ..Args::default()
    });
}
