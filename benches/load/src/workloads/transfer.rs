//! Effect of a leadership transfer on 16 clients that write to all members.
//!
//! etcd has `MoveLeader`. Regent has `POST /api/v1/cluster/transfer`. If a version of Regent lacks this call, its
//! leader is stopped with SIGTERM, and transfers the leadership before it exits. Only the failures at other members
//! are comparable then.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::observe::{another_leads, caught_up};
use super::result::RowResult;
use super::settings::Settings;
use super::stalls::{Trials, acknowledged_since, first_write_id, start_measurement};
use super::writers::{RECORDS, Writers};
use crate::cluster::etcd::Etcd;
use crate::cluster::regent::Regent;
use crate::cluster::{Cluster, MEMBERS};
use crate::grpc::Channel;
use crate::output::say;
use crate::rpc::{MoveLeaderRequest, MoveLeaderResponse};

/// Timeout of a write. Long, because a transfer should not be noticeable.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const BEFORE: Duration = Duration::from_millis(700);
const AFTER: Duration = Duration::from_millis(500);
/// Maximum time for the members to become idle between two trials.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(cluster: &mut Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(RECORDS).await?;
    let mut trials = Trials::default();
    for number in 0..settings.trials {
        cluster.settle(SETTLE_TIMEOUT).await;
        let leader = cluster.leader().await?;
        let writers = Writers::start(cluster, WRITE_TIMEOUT, first_write_id(number));
        tokio::time::sleep(BEFORE).await;
        let started = start_measurement(&writers)?;
        let since = Instant::now();
        let handed = match cluster {
            Cluster::Etcd(etcd) => move_leader(etcd, leader).await.map(|()| true)?,
            Cluster::Regent(regent) => transfer(regent, leader).await?,
        };
        if !handed {
            if number == 0 {
                say(
                    "this version of Regent has no call for a transfer; stopping its leader with SIGTERM instead",
                );
            }
            cluster.members_mut()[leader].terminate().await?;
        }
        another_leads(cluster, leader).await?;
        trials.elected(since);
        acknowledged_since(&writers).await?;
        tokio::time::sleep(AFTER).await;
        trials.add(&writers, started, leader);
        let histories = writers.stop().await?;
        if !handed {
            cluster.members_mut()[leader].start()?;
        }
        cluster.ready().await?;
        caught_up(cluster).await?;
        trials.lost.extend(histories.lost(cluster).await?);
    }
    trials.result()
}

async fn move_leader(etcd: &Etcd, leader: usize) -> anyhow::Result<()> {
    let to = etcd.status((leader + 1) % MEMBERS).await?;
    let target = to.header.context("no header")?.member_id;
    let channel = Channel::open(etcd.members[leader].address).await?;
    let asked = MoveLeaderRequest { target };
    let _: MoveLeaderResponse = channel
        .once("/etcdserverpb.Maintenance/MoveLeader", &asked)
        .await
        .context("MoveLeader")?;
    Ok(())
}

/// Transfers the leadership. Returns false if this version has no such call.
async fn transfer(regent: &Regent, leader: usize) -> anyhow::Result<bool> {
    let mut connection = regent.connect(leader).await?;
    let answer = connection
        .request("POST", "/api/v1/cluster/transfer", b"{}")
        .await?;
    if matches!(answer.status, 404 | 405) {
        return Ok(false);
    }
    answer.ok().context("the transfer failed")?;
    Ok(true)
}
