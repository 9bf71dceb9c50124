//! Growth of costs with the number of sessions and agents: the same measurements with 1 %, 10 % and all of them.

use std::time::Instant;

use anyhow::{bail, ensure};

use super::memory::member_mb;
use super::observe::{data_mb, metric_value, snapshot_bytes};
use super::result::RowResult;
use super::settings::Settings;
use super::{idle_agents, read, restart, write};
use crate::cluster::regent::{Regent, call};
use crate::cluster::{Cluster, MEMBERS};
use crate::measure::Metric;

const CLIENTS: usize = 64;
/// Maximum number of runs until the nodes write a snapshot. They write one of a million sessions after 500,000 entries.
const MAX_RUNS: usize = 20;
/// One more agent is registered for this many sessions. The limit on open files allows only some of them to connect.
const SESSIONS_PER_IDLE_AGENT: usize = 10;

/// Returns the number of sessions for a part of all records.
pub(super) fn count(settings: &Settings, part: usize) -> usize {
    (settings.many / part).max(1)
}

pub(super) async fn run(
    cluster: &mut Cluster,
    part: usize,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(count(settings, part)).await?;
    let Cluster::Regent(regent) = &*cluster else {
        bail!("etcd has no sessions and agents");
    };
    let registered = count(settings, part) / SESSIONS_PER_IDLE_AGENT;
    idle_agents::register_all(regent, registered).await?;
    let connected = idle_agents::Connected::start(regent, registered.min(settings.agents / part)).await?;
    cluster.settle(settings.settle).await;
    let before = snapshots(regent).await?;
    // Rate, latencies and CPU usage are those of the writes.
    let mut results = write::run(cluster, CLIENTS, settings).await?;
    let mut after = snapshots(regent).await?;
    // The latencies must be those of writes during a snapshot.
    for _ in 1..MAX_RUNS {
        if after.count > before.count {
            break;
        }
        results = write::run(cluster, CLIENTS, settings).await?;
        after = snapshots(regent).await?;
    }
    cluster.settle(settings.settle).await;
    let member = member_mb(cluster)?;
    let data = data_mb(cluster)?;
    let reads = read::run(cluster, CLIENTS, false, settings).await?;
    cluster.settle(settings.settle).await;
    let list = list_ms(regent).await?;
    let offline = connected.failure(regent).await?;
    connected.stop(regent).await?;
    cluster.settle(settings.settle).await;
    let follower = (cluster.leader().await? + 1) % MEMBERS;
    let ready = restart::one(cluster, follower).await?;
    cluster.ready().await?;
    for result in &mut results {
        let values = &mut result.values;
        values.insert(Metric::MemberMb, member);
        values.insert(Metric::DataMb, data);
        values.insert(Metric::Ready, ready);
        values.insert(Metric::ListMs, list);
        result.failure = result.failure.take().or_else(|| offline.clone());
        if after.count > before.count {
            let mean = (after.seconds - before.seconds) / (after.count - before.count);
            values.insert(Metric::SnapshotMs, mean * 1000.0);
            values.insert(Metric::SnapshotMb, after.bytes as f64 / 1e6);
        }
        for read in &reads {
            values.insert(Metric::ReadRate, read.values[&Metric::Rate]);
            *values.entry(Metric::Failed).or_default() += read.values[&Metric::Failed];
            result.failure = result.failure.take().or_else(|| read.failure.clone());
        }
    }
    Ok(results)
}

/// Reads all sessions in pages of maximum size. Returns the milliseconds that it took.
async fn list_ms(regent: &Regent) -> anyhow::Result<f64> {
    let mut connection = regent.connect(0).await?;
    let begin = Instant::now();
    let (mut listed, mut cursor) = (0, String::new());
    loop {
        let path = format!("/api/v1/sessions?limit=1000{cursor}");
        let page = call(&mut connection, "GET", &path, None).await?;
        listed += page["sessions"].as_array().map_or(0, Vec::len);
        match page["nextCursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }
    ensure!(listed == regent.sessions.len(), "the list has {listed} sessions");
    Ok(begin.elapsed().as_secs_f64() * 1000.0)
}

/// Snapshots that all nodes have written since their start.
#[derive(Default)]
struct Snapshots {
    count: f64,
    seconds: f64,
    /// Size of the largest snapshot in bytes.
    bytes: u64,
}

async fn snapshots(regent: &Regent) -> anyhow::Result<Snapshots> {
    let mut all = Snapshots::default();
    for (n, member) in regent.members.iter().enumerate() {
        all.count += of_node(regent, n, "count").await?;
        all.seconds += of_node(regent, n, "sum").await?;
        all.bytes = all.bytes.max(snapshot_bytes(&member.data));
    }
    Ok(all)
}

/// Returns 0 while the metric does not exist, because no snapshot was written yet.
async fn of_node(regent: &Regent, member: usize, part: &str) -> anyhow::Result<f64> {
    let name = format!("regent_raft_snapshot_seconds_{part}");
    Ok(metric_value(regent, member, &name).await?.unwrap_or(0.0))
}
