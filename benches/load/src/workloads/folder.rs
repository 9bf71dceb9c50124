//! Size of a data folder during very many writes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use tokio::task::JoinSet;

use super::observe::{folder_bytes, snapshot_bytes};
use super::result::RowResult;
use super::settings::Settings;
use super::write::{ALL_MEMBERS, patches};
use crate::cluster::Cluster;
use crate::load::Client;
use crate::measure::{Metric, Values};

const CLIENTS: usize = 64;
/// Limit of a data folder: this number of snapshots, plus a fixed size.
const SNAPSHOTS: u64 = 3;
const FIXED_BYTES: u64 = 512 << 20;
/// Interval at which the size of a growing folder is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(cluster: &mut Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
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

/// Performs a number of writes, all of which must succeed. Returns the writes per second.
async fn write(cluster: &Cluster, writes: u64, settings: &Settings) -> anyhow::Result<f64> {
    let Cluster::Regent(regent) = cluster else {
        bail!("the limit of a data folder applies only to Regent");
    };
    let started = Instant::now();
    let clients = patches(regent, &ALL_MEMBERS, CLIENTS, 0..regent.sessions.len()).await?;
    all(clients, writes, settings.plan.timeout).await?;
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
