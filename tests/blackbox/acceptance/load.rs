//! StreamSpace's tests 4.1 and 4.2: how fast sessions start, and what they cost the nodes and the agent.

use std::time::{Duration, Instant};

use super::{Measured, cluster};
use crate::engines::cluster::{Runtime, TestCluster};
use crate::process::{cpu_time, resident_bytes};

/// Running sessions in StreamSpace's test 4.2.
const SESSIONS: usize = 10;
/// Time over which the use of the CPU is averaged. It includes a heartbeat of the agent.
const WINDOW: Duration = Duration::from_secs(10);

/// All sessions are requested at once. The time ends when the last one runs.
pub(super) async fn throughput(runtime: &impl Runtime, count: usize) -> Measured {
    let cluster = TestCluster::on(cluster(), runtime, &[]).await;
    let since = Instant::now();
    let sessions = cluster.run_sessions(count).await;
    let per_minute = count as u128 * 60_000 / since.elapsed().as_millis();
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!("{per_minute} a minute"),
        meets_target: per_minute > 10,
    }
}

/// Reports the highest figures among the nodes, and those of the agent's own process.
pub(super) async fn resources(runtime: &impl Runtime) -> Measured {
    let cluster = TestCluster::on(cluster(), runtime, &[]).await;
    let sessions = cluster.run_sessions(SESSIONS).await;
    let nodes: Vec<u32> = cluster.dev.file.nodes.iter().map(|node| node.pid).collect();
    let agent = [cluster.dev.file.agents[cluster.processes[0]].pid];
    let (node, agent) = tokio::join!(highest_usage(&nodes), highest_usage(&agent));
    cluster.end_sessions(runtime, &sessions).await;
    Measured {
        text: format!(
            "node {}m, {}Mi; agent {}m, {}Mi",
            node.millicores, node.mebibytes, agent.millicores, agent.mebibytes
        ),
        meets_target: node.is_within(500, 1024) && agent.is_within(200, 512),
    }
}

struct Usage {
    millicores: u128,
    mebibytes: u64,
}

impl Usage {
    fn is_within(&self, millicores: u128, mebibytes: u64) -> bool {
        self.millicores <= millicores && self.mebibytes <= mebibytes
    }
}

async fn highest_usage(pids: &[u32]) -> Usage {
    let before: Vec<_> = pids.iter().map(|pid| (*pid, cpu_time(*pid))).collect();
    tokio::time::sleep(WINDOW).await;
    let used = before
        .iter()
        .map(|(pid, before)| cpu_time(*pid).saturating_sub(*before));
    Usage {
        millicores: used.max().unwrap().as_micros() / WINDOW.as_millis(),
        mebibytes: pids.iter().map(|pid| resident_bytes(*pid)).max().unwrap() >> 20,
    }
}
