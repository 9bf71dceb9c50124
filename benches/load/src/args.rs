//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::cloud::Cloud;
use crate::cluster::System;
use crate::load::Plan;
use crate::workloads::Settings;

/// Default number of records, and the larger default for memory, restart and growth.
const RECORDS: u32 = 10_000;
const MANY_RECORDS: u32 = 100_000;
/// Number of idle streams per node. A user may have 512 in one session.
const IDLE_STREAMS: usize = 400;
/// Maximum time for the members to become idle before a measurement.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time without load before the memory of an idle cluster is read.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Compare etcd and Regent on this machine, with the same workloads on the same file system
///
/// Exits with 1 if a request failed or a workload has no result. Missed goals do not change the exit code.
#[derive(Debug, Parser)]
pub(crate) struct Args {
    /// Regent executable [default: build this workspace with the profile `dist`]
    #[arg(long, value_name = "FILE")]
    pub(crate) regent: Option<PathBuf>,
    /// Additional argument for `regent server`, such as `--regent-arg=--raft-snapshot-every=1000`. Can be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub(crate) regent_arg: Vec<String>,
    /// Run only these workloads, separated by commas: write, read, local-read, lease, watch, keepalive, stalls,
    /// transfer, memory, restart, growth, process-sessions, starts, streams, folder
    #[arg(long, value_delimiter = ',', value_name = "WORK")]
    pub(crate) only: Vec<String>,
    /// Compare the command log with a work queue of NATS instead
    #[arg(long, conflicts_with_all = ["only", "system", "disks"])]
    pub(crate) commands: bool,
    /// Measure only this system
    #[arg(long, value_enum)]
    pub(crate) system: Option<System>,
    /// Number of measurements per system. The systems alternate, and the report shows medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    pub(crate) rounds: u16,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 10.0, value_parser = seconds)]
    pub(crate) seconds: f64,
    /// Load before each measurement in seconds
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    pub(crate) warm_up: f64,
    /// Open loop: start this many requests per second in total, and count latencies from the time at which each
    /// request was due [default: closed loop]
    #[arg(long, value_name = "N", value_parser = pace)]
    pub(crate) rate: Option<f64>,
    /// Number of keys in etcd and of sessions in Regent [default: 10000; 100000 for memory, restart and growth]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(32..=1_000_000))]
    pub(crate) records: Option<u32>,
    /// Number of times that the leader is killed, frozen, or asked to transfer its leadership
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) trials: u16,
    /// Maximum number of connected agents in the workload `growth`
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub(crate) agents: u32,
    /// Number of writes in the workload `folder`
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) writes: u64,
    /// Number of leases to keep alive
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) leases: u32,
    /// Number of streams (etcd) or sockets (Regent) for keepalives
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) streams: u32,
    /// Keepalives per second, for all leases together
    #[arg(long, default_value_t = 2_000.0, value_name = "N", value_parser = pace)]
    pub(crate) keepalives: f64,
    /// Writes per second in the workload `watch`
    #[arg(long, default_value_t = 200.0, value_name = "N", value_parser = pace)]
    pub(crate) watched: f64,
    /// Request timeout in milliseconds
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    pub(crate) timeout_ms: u64,
    /// Threads of the load generator
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) threads: u16,
    /// Folder for temporary data. Must not be in memory [default: benches/load/target/data]
    #[arg(long, value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// Folder with a limited disk for each member, from benches/cloud.py. Also adds a round trip of 1 ms between members
    #[arg(long, value_name = "DIR", requires = "disk_limit")]
    pub(crate) disks: Option<PathBuf>,
    /// Writes per second of each of those disks
    #[arg(long, value_name = "N", requires = "disks")]
    pub(crate) disk_limit: Option<u32>,
    /// Folder for bench.json and bench.md [default: benches/load/target/report]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
    /// Run every workload once and very briefly, to check that it works
    #[arg(long, conflicts_with_all = ["rounds", "seconds", "warm_up", "records", "leases", "streams", "keepalives", "watched", "trials", "agents", "writes"])]
    pub(crate) smoke: bool,
}

impl Args {
    /// Parses the arguments. A smoke test gets small values.
    pub(crate) fn read() -> Self {
        let mut args = Self::parse();
        if args.smoke {
            args.rounds = 1;
            args.seconds = 0.5;
            args.warm_up = 0.1;
            args.records = Some(256);
            args.trials = 1;
            args.agents = 60;
            args.writes = 2_000;
            args.leases = 128;
            args.streams = 8;
            args.keepalives = 100.0;
            args.watched = 100.0;
        }
        args
    }

    pub(crate) fn settings(&self) -> anyhow::Result<Settings> {
        let second = Duration::from_secs(1);
        let disks = self.disks.as_ref().zip(self.disk_limit);
        Ok(Settings {
            cloud: disks.map(|(disks, limit)| Cloud::new(disks, limit)).transpose()?,
            plan: Plan {
                warm_up: second.mul_f64(self.warm_up),
                measure: second.mul_f64(self.seconds),
                rate: self.rate,
                timeout: Duration::from_millis(self.timeout_ms),
            },
            records: self.records.unwrap_or(RECORDS) as usize,
            many: self.records.unwrap_or(MANY_RECORDS) as usize,
            trials: self.trials.into(),
            agents: self.agents as usize,
            folder_writes: self.writes,
            real_sessions: if self.smoke { 2 } else { 30 },
            starts: if self.smoke { 3 } else { 100 },
            idle_streams: if self.smoke { 20 } else { IDLE_STREAMS },
            quiet: if self.smoke { second / 2 } else { IDLE_TIME },
            leases: self.leases as usize,
            streams: self.streams as usize,
            keepalives: self.keepalives,
            watched: self.watched,
            settle: if self.smoke { second } else { SETTLE_TIMEOUT },
        })
    }

    /// Returns the duration of each disk measurement.
    pub(crate) fn disk_for(&self) -> Duration {
        if self.smoke {
            Duration::from_millis(100)
        } else {
            Duration::from_secs(1)
        }
    }
}

fn seconds(text: &str) -> Result<f64, String> {
    between(text, 0.0, 600.0)
}

fn pace(text: &str) -> Result<f64, String> {
    between(text, 1.0, 1_000_000.0)
}

fn between(text: &str, least: f64, most: f64) -> Result<f64, String> {
    let value = text.parse::<f64>().map_err(|error| error.to_string())?;
    if (least..=most).contains(&value) {
        Ok(value)
    } else {
        Err(format!("must be between {least} and {most}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_valid() {
        use clap::CommandFactory as _;
        Args::command().debug_assert();
        assert!(
            seconds("0.5").is_ok() && seconds("601").is_err() && pace("0").is_err() && pace("NaN").is_err()
        );
    }
}
