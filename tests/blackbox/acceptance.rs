//! `just acceptance`: the integration tests of StreamSpace v2, each on three nodes with Regent's default timeouts.
//!
//! Its targets are times, so it is no part of the tiers. The suite `acceptance` runs it on all runtimes, and with seeded faults.

pub(crate) mod agent_outages;
mod failovers;
mod load;
mod processes;

use std::panic::AssertUnwindSafe;

use futures::FutureExt as _;
use regent_harness::{Dev, timeouts};

use crate::engines::cluster::Runtime;

/// Result of one test.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) text: String,
    pub(crate) meets_target: bool,
}

/// A test of StreamSpace. Targets and results are from its test reports, measured with Docker Desktop on one machine.
struct Test {
    name: &'static str,
    target: &'static str,
    streamspace: &'static str,
}

const RESTART: Test = Test {
    name: "3.1 agent restart",
    target: "back in 30 s, all sessions survive, new ones start",
    streamspace: "23 s, 5 of 5 survived, new ones refused",
};
const QUEUE: Test = Test {
    name: "3.2 commands while it is down",
    target: "all arrive",
    streamspace: "0 % arrived",
};
const FREEZE: Test = Test {
    name: "3.3 frozen agent",
    target: "offline in 60 s",
    streamspace: "never run",
};
const THROUGHPUT: Test = Test {
    name: "4.1 session starts",
    target: "over 10 a minute",
    streamspace: "never measured",
};
const RESOURCES: Test = Test {
    name: "4.2 CPU and memory",
    target: "node 500m, 1Gi; agent 200m, 512Mi",
    streamspace: "never measured",
};
const REPLICAS: Test = Test {
    name: "three agent replicas",
    target: "one leader, the next in 15 s",
    streamspace: "Docker: three leaders or none; Kubernetes: 7 s",
};
const NODES: Test = Test {
    name: "each node killed",
    target: "REST back in 5 s, nothing lost",
    streamspace: "2 s, after 35 s of detection",
};

/// Rows of the tests that have run.
#[derive(Default)]
struct Table(Vec<(Test, Measured)>);

impl Table {
    /// Runs a test, and adds its row. A panic fails only this row.
    async fn run(&mut self, test: Test, measure: impl Future<Output = Measured>) {
        eprintln!("running: {}", test.name);
        let measured = AssertUnwindSafe(measure).catch_unwind().await;
        let measured = measured.unwrap_or_else(|_| Measured {
            text: "a check has failed; see above".to_owned(),
            meets_target: false,
        });
        self.0.push((test, measured));
    }

    /// Returns the table in Markdown, with aligned columns.
    fn render(&self) -> String {
        let mut rows = vec![["test", "target", "StreamSpace v2", "Regent", ""], ["---"; 5]];
        rows.extend(self.0.iter().map(|(test, measured)| {
            let verdict = if measured.meets_target { "passed" } else { "FAILED" };
            [test.name, test.target, test.streamspace, &measured.text, verdict]
        }));
        let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap();
        let lines = rows.iter().map(|row| {
            let cells = row.iter().enumerate();
            let cells: Vec<_> = cells.map(|(at, cell)| format!("{cell:0$}", width(at))).collect();
            format!("| {} |", cells.join(" | "))
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// Runs all tests with up to this number of sessions, and prints the table. Panics if a target is missed.
async fn run(runtime: &impl Runtime, sessions: usize) {
    let mut table = Table::default();
    table
        .run(RESTART, agent_outages::restart(cluster, runtime, sessions))
        .await;
    table.run(QUEUE, agent_outages::queued_commands(runtime)).await;
    table.run(FREEZE, agent_outages::freeze(runtime)).await;
    table.run(THROUGHPUT, load::throughput(runtime, sessions)).await;
    table.run(RESOURCES, load::resources(runtime)).await;
    table.run(REPLICAS, failovers::replicas(runtime)).await;
    table.run(NODES, failovers::nodes(runtime)).await;

    eprintln!("\n{}\n", table.render());
    let missed = table.0.iter().filter(|(_, measured)| !measured.meets_target);
    let missed: Vec<_> = missed.map(|(test, _)| test.name).collect();
    assert!(missed.is_empty(), "missed targets: {}", missed.join("; "));
}

fn cluster() -> Dev {
    Dev::start_with(timeouts::DEFAULT)
}

#[tokio::test]
#[ignore = "measures times: just acceptance"]
async fn on_processes() {
    run(&processes::Processes, 50).await;
}

#[cfg(feature = "testing")]
#[tokio::test]
#[ignore = "measures times: just acceptance docker"]
async fn on_docker() {
    run(&regent_harness::docker::Engine::start(), 20).await;
}

#[cfg(feature = "testing")]
#[tokio::test]
#[ignore = "measures times: just acceptance kubernetes"]
async fn on_kubernetes() {
    run(&crate::engines::kubernetes::Namespace::new("acceptance"), 20).await;
}
