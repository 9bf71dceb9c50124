//! Disk usage of small writes: bytes that all members write per byte of data, and the size of a data folder after
//! very many writes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tokio::task::JoinSet;

use super::observe::{data_mb, folder_bytes, snapshot_bytes};
use super::result::RowResult;
use super::settings::Settings;
use super::write::{ALL_MEMBERS, channels, patches, puts};
use crate::cluster::Cluster;
use crate::load::Client;
use crate::measure::{Metric, Values};
use crate::process;

const CLIENTS: usize = 64;
/// Size of a value in bytes.
const VALUE: u64 = 256;
/// Limit of a data folder: this number of snapshots, plus a fixed size.
const SNAPSHOTS: u64 = 3;
const FIXED_BYTES: u64 = 512 << 20;
/// Interval at which the size of a growing folder is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(cluster: &mut Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(settings.records).await?;
    cluster.settle(settings.settle).await;
    let before = written(cluster)?;
    let rate = write(cluster, settings.disk_writes, settings).await?;
    cluster.settle(settings.settle).await;
    let bytes = written(cluster)? - before;
    let mut values = Values::new();
    values.insert(Metric::Rate, rate);
    let factor = bytes as f64 / (VALUE * settings.disk_writes) as f64;
    values.insert(Metric::DiskFactor, factor);
    values.insert(Metric::DataMb, data_mb(cluster)?);
    Ok(vec![RowResult {
        row: 0,
        values,
        failure: None,
    }])
}

pub(super) async fn folder(cluster: &mut Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(settings.records).await?;
    let folders: Vec<PathBuf> = cluster
        .members()
        .iter()
        .map(|member| member.data.clone())
        .collect();
    let mut largest = LargestFolder::default();
    let rate = {
        let writing = write(cluster, settings.folder_writes, settings);
        let mut writing = std::pin::pin!(writing);
        loop {
            tokio::select! {
                rate = &mut writing => break rate?,
                () = tokio::time::sleep(POLL_INTERVAL) => largest.update(&folders)?,
            }
        }
    };
    cluster.settle(settings.settle).await;
    largest.update(&folders)?;
    let mut values = Values::new();
    values.insert(Metric::Rate, rate);
    values.insert(Metric::FolderShare, largest.share);
    values.insert(Metric::DataMb, largest.folder as f64 / 1e6);
    values.insert(Metric::SnapshotMb, largest.snapshot as f64 / 1e6);
    Ok(vec![RowResult {
        row: 0,
        values,
        failure: None,
    }])
}

/// Largest sizes that were observed in any folder.
#[derive(Default)]
struct LargestFolder {
    share: f64,
    folder: u64,
    snapshot: u64,
}

impl LargestFolder {
    fn update(&mut self, folders: &[PathBuf]) -> anyhow::Result<()> {
        for folder in folders {
            let (bytes, snapshot) = (folder_bytes(folder)?, snapshot_bytes(folder));
            let share = bytes as f64 / (SNAPSHOTS * snapshot + FIXED_BYTES) as f64;
            self.share = self.share.max(share);
            self.folder = self.folder.max(bytes);
            self.snapshot = self.snapshot.max(snapshot);
        }
        Ok(())
    }
}

/// Returns the number of bytes that all members have written to disk.
fn written(cluster: &Cluster) -> anyhow::Result<u64> {
    cluster.pids().into_iter().map(process::written).sum()
}

/// Performs a number of writes, all of which must succeed. Returns the writes per second.
async fn write(cluster: &Cluster, writes: u64, settings: &Settings) -> anyhow::Result<f64> {
    let timeout = settings.plan.timeout;
    let started = Instant::now();
    match cluster {
        Cluster::Etcd(etcd) => {
            let clients = puts(&channels(etcd, CLIENTS).await?, CLIENTS, 0..etcd.records)?;
            all(clients, writes, timeout).await?;
        }
        Cluster::Regent(regent) => {
            let clients = patches(regent, &ALL_MEMBERS, CLIENTS, 0..regent.sessions.len()).await?;
            all(clients, writes, timeout).await?;
        }
    }
    Ok(writes as f64 / started.elapsed().as_secs_f64())
}

async fn all<C: Client>(clients: Vec<C>, writes: u64, timeout: Duration) -> anyhow::Result<()> {
    let mut tasks = JoinSet::new();
    let count = clients.len() as u64;
    for (number, mut client) in (0..).zip(clients) {
        let share = writes / count + u64::from(number < writes % count);
        tasks.spawn(async move {
            for n in 0..share {
                match tokio::time::timeout(timeout, client.request(n)).await {
                    Ok(written) => written.map(drop)?,
                    Err(_elapsed) => bail!("no response within {timeout:?}"),
                }
            }
            Ok(())
        });
    }
    while let Some(task) = tasks.join_next().await {
        task?.context("a write failed")?;
    }
    Ok(())
}
