//! Longest time without an acknowledgement while 16 clients write and the leader is killed or frozen.
//!
//! Writers have a short timeout and then use the next member. Otherwise a request that a follower has sent to the
//! dead leader would hang until its client gives up. After each trial all acknowledged writes are read back.

use std::time::{Duration, Instant};

use anyhow::ensure;

use super::observe::{another_leads, caught_up};
use super::result::RowResult;
use super::settings::Settings;
use super::writers::{RECORDS, Writers};
use crate::cluster::{Cluster, until};
use crate::measure::{Metric, Values, median};

/// Fault of a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The leader is killed with SIGKILL, and restarted after the trial.
    Kill,
    /// The leader is suspended until another member leads.
    Freeze,
}

/// Timeout of a write.
const WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// Time under load before the fault, and after it has ended.
const BEFORE: Duration = Duration::from_millis(700);
const AFTER: Duration = Duration::from_millis(500);
/// Maximum time for the members to become idle between two trials.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(
    cluster: &mut Cluster,
    fault: Fault,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    cluster.prepare(RECORDS).await?;
    let mut trials = Trials::default();
    for number in 0..settings.trials {
        cluster.settle(SETTLE_TIMEOUT).await;
        let leader = cluster.leader().await?;
        let writers = Writers::start(cluster, WRITE_TIMEOUT, first_write_id(number));
        tokio::time::sleep(BEFORE).await;
        let started = start_measurement(&writers)?;
        let since = Instant::now();
        match fault {
            Fault::Kill => cluster.members_mut()[leader].kill().await?,
            Fault::Freeze => cluster.members()[leader].freeze()?,
        }
        another_leads(cluster, leader).await?;
        trials.elected(since);
        acknowledged_since(&writers).await?;
        tokio::time::sleep(AFTER).await;
        if fault == Fault::Freeze {
            cluster.members()[leader].thaw()?;
            tokio::time::sleep(AFTER).await;
        }
        trials.add(&writers, started, leader);
        let histories = writers.stop().await?;
        if fault == Fault::Kill {
            cluster.members_mut()[leader].start()?;
        }
        cluster.ready().await?;
        caught_up(cluster).await?;
        trials.lost.extend(histories.lost(cluster).await?);
    }
    trials.result()
}

/// Returns the first write id of a trial. It is higher than all ids of earlier trials.
pub(super) fn first_write_id(trial: usize) -> u64 {
    (trial as u64 + 1) << 32
}

/// Starts the measurement of a trial. Returns the number of failed requests before, by member.
pub(super) fn start_measurement(writers: &Writers) -> anyhow::Result<[u64; crate::cluster::MEMBERS]> {
    let (acknowledged, failed) = {
        let acks = writers.acks();
        (acks.acknowledged, acks.failed)
    };
    let failure = writers.acks().failure.clone();
    ensure!(
        acknowledged > 0,
        "nothing was acknowledged before the fault: {}",
        failure.unwrap_or_default()
    );
    writers.reset_longest();
    Ok(failed)
}

/// Waits until another write is acknowledged.
pub(super) async fn acknowledged_since(writers: &Writers) -> anyhow::Result<()> {
    let before = writers.acks().acknowledged;
    until("an acknowledgement after the fault", async || {
        Ok(writers.acks().acknowledged > before)
    })
    .await
}

/// Results of all trials.
#[derive(Default)]
pub(super) struct Trials {
    /// Longest time without an acknowledgement in each trial, in milliseconds.
    stalls: Vec<f64>,
    broken: Vec<f64>,
    elsewhere: Vec<f64>,
    elected: Vec<f64>,
    pub(super) lost: Vec<String>,
}

impl Trials {
    /// Records that another member leads now. `since` is the time of the fault.
    pub(super) fn elected(&mut self, since: Instant) {
        self.elected.push(since.elapsed().as_secs_f64() * 1000.0);
    }

    /// Ends a trial. `leader` is the member that had the fault.
    pub(super) fn add(&mut self, writers: &Writers, before: [u64; crate::cluster::MEMBERS], leader: usize) {
        self.stalls.push(writers.longest().as_secs_f64() * 1000.0);
        let failed = writers.acks().failed;
        let of = |member: usize| (failed[member] - before[member]) as f64;
        let members = 0..failed.len();
        self.broken.push(members.clone().map(of).sum());
        self.elsewhere
            .push(members.filter(|member| *member != leader).map(of).sum());
    }

    pub(super) fn result(self) -> anyhow::Result<Vec<RowResult>> {
        ensure!(!self.stalls.is_empty(), "there was no trial");
        let most = |values: &[f64]| values.iter().copied().fold(0.0, f64::max);
        let least = self.stalls.iter().copied().fold(f64::INFINITY, f64::min);
        let mut values = Values::new();
        values.insert(Metric::Trials, self.stalls.len() as f64);
        values.insert(Metric::StallMin, least);
        values.insert(Metric::StallMedian, median(&self.stalls));
        values.insert(Metric::StallMax, most(&self.stalls));
        values.insert(Metric::Elected, median(&self.elected));
        values.insert(Metric::Broken, median(&self.broken));
        values.insert(Metric::BrokenMax, most(&self.broken));
        values.insert(Metric::BrokenElsewhere, most(&self.elsewhere));
        let failure = self
            .lost
            .first()
            .map(|first| format!("{} acknowledged writes are lost: {first}", self.lost.len()));
        Ok(vec![RowResult {
            row: 0,
            values,
            failure,
        }])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_write_is_a_failure() {
        assert!(Trials::default().result().is_err());
        let trials = Trials {
            stalls: vec![3.0, 1.0, 2.0],
            broken: vec![0.0; 3],
            elsewhere: vec![0.0; 3],
            elected: vec![1.0; 3],
            lost: vec!["record 7".to_owned()],
        };
        let result = trials.result().unwrap().remove(0);
        assert!((result.values[&Metric::StallMedian] - 2.0).abs() < 1e-9);
        assert!((result.values[&Metric::StallMin] - 1.0).abs() < 1e-9);
        assert!(result.failure.unwrap().contains("record 7"));
    }
}
