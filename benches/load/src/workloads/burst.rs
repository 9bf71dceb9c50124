//! Time until thousands of new sessions run. The agents are simulated.

use std::time::Instant;

use anyhow::bail;

use super::result::RowResult;
use crate::cluster::Cluster;
use crate::measure::{Metric, Values};

pub(super) const SESSIONS: usize = 5_000;
pub(super) const AGENTS: usize = 50;

pub(super) async fn run(cluster: &mut Cluster) -> anyhow::Result<Vec<RowResult>> {
    let Cluster::Regent(regent) = cluster else {
        bail!("etcd has no sessions");
    };
    regent.add_agents(AGENTS).await?;
    let begin = Instant::now();
    cluster.prepare(SESSIONS).await?;
    let mut values = Values::new();
    values.insert(Metric::Ready, begin.elapsed().as_secs_f64() * 1000.0);
    Ok(vec![RowResult {
        row: 0,
        values,
        failure: None,
    }])
}
