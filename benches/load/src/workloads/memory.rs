//! Memory and disk usage of the members, idle in a new cluster or with many records of 256 bytes.

use super::observe::data_mb;
use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::Cluster;
use crate::measure::{Metric, Values};
use crate::process::Usage;

pub(super) async fn run(
    cluster: &mut Cluster,
    full: bool,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    if full {
        cluster.prepare(settings.many).await?;
    }
    // The members first finish pending work. After that they need time to return memory to the system.
    cluster.settle(settings.settle).await;
    tokio::time::sleep(settings.quiet).await;
    let mut values = Values::new();
    values.insert(Metric::MemberMb, member_mb(cluster)?);
    values.insert(Metric::DataMb, data_mb(cluster)?);
    Ok(vec![RowResult {
        row: 0,
        values,
        failure: None,
    }])
}

/// Returns the mean resident memory of the members in MB.
pub(super) fn member_mb(cluster: &Cluster) -> anyhow::Result<f64> {
    let pids = cluster.pids();
    let mut sum = 0.0;
    for pid in &pids {
        sum += Usage::of(*pid)?.resident_mb;
    }
    Ok(sum / pids.len().max(1) as f64)
}
