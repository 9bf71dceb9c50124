//! Time until killed members with many records serve again. A member serves if it knows a leader and answers a
//! linearizable read. For Regent, `/readyz` must succeed as well.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::observe::{another_leads, caught_up};
use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::etcd::Etcd;
use crate::cluster::{Cluster, MEMBERS};
use crate::grpc::Channel;
use crate::measure::{Metric, Values, median};
use crate::rpc::{RangeRequest, RangeResponse};

/// Restarted members, as the titles of the rows name them.
pub(super) const TITLES: [&str; 3] = ["a follower", "the leader", "all three"];
/// Maximum number of trials for each row.
const MAX_TRIALS: usize = 3;
/// Interval and timeout of requests that check whether a member serves.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for a restarted member to serve.
const READY_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) async fn run(cluster: &mut Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(settings.many).await?;
    let mut results = Vec::new();
    for row in 0..TITLES.len() {
        let mut times = Vec::new();
        for _ in 0..settings.trials.min(MAX_TRIALS) {
            cluster.settle(settings.settle).await;
            let leader = cluster.leader().await?;
            times.push(match row {
                0 => one(cluster, (leader + 1) % MEMBERS).await?,
                1 => one(cluster, leader).await?,
                _ => all(cluster).await?,
            });
            cluster.ready().await?;
            caught_up(cluster).await?;
        }
        let mut values = Values::new();
        values.insert(Metric::Ready, median(&times));
        values.insert(Metric::Trials, times.len() as f64);
        results.push(RowResult {
            row,
            values,
            failure: None,
        });
    }
    Ok(results)
}

/// Kills and restarts one member. Returns the milliseconds from the restart until it serves.
pub(super) async fn one(cluster: &mut Cluster, member: usize) -> anyhow::Result<f64> {
    let led = cluster.leader().await? == member;
    cluster.members_mut()[member].kill().await?;
    if led {
        another_leads(cluster, member).await?;
    }
    let started = Instant::now();
    cluster.members_mut()[member].start()?;
    serves(cluster, member).await?;
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

async fn all(cluster: &mut Cluster) -> anyhow::Result<f64> {
    for member in cluster.members_mut() {
        member.kill().await?;
    }
    let started = Instant::now();
    for member in cluster.members_mut() {
        member.start()?;
    }
    for member in 0..MEMBERS {
        serves(cluster, member).await?;
    }
    Ok(started.elapsed().as_secs_f64() * 1000.0)
}

async fn serves(cluster: &Cluster, member: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match tokio::time::timeout(RESPONSE_TIMEOUT, ask(cluster, member)).await {
            Ok(Ok(())) => return Ok(()),
            failed => ensure!(
                Instant::now() < deadline,
                "member {} does not serve: {}",
                member + 1,
                match failed {
                    Ok(Err(error)) => format!("{error:#}"),
                    _ => "no response".to_owned(),
                }
            ),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn ask(cluster: &Cluster, member: usize) -> anyhow::Result<()> {
    match cluster {
        Cluster::Etcd(etcd) => {
            // etcd delays a read for seconds if there is no leader yet. Its own health check uses the same order.
            ensure!(etcd.status(member).await?.leader != 0, "no leader");
            let channel = Channel::open(etcd.members[member].address).await?;
            let request = RangeRequest {
                key: Etcd::key(0),
                ..RangeRequest::default()
            };
            let answer: RangeResponse = channel.once("/etcdserverpb.KV/Range", &request).await?;
            ensure!(answer.kvs.len() == 1, "a record is missing");
        }
        Cluster::Regent(regent) => {
            regent.call(member, "GET", "/readyz", None).await?;
            let name = regent.sessions.first().context("no session")?;
            let path = format!("/api/v1/sessions/{name}");
            regent.call(member, "GET", &path, None).await?;
        }
    }
    Ok(())
}
