//! Workloads, which are the same for etcd and Regent. A [`Work`] knows its rows in the report and their goals, and
//! measures them on a running cluster.

mod disk_use;
mod folder;
mod growth;
mod idle_agents;
mod keepalive;
mod lease;
mod memory;
mod observe;
mod process_sessions;
mod read;
mod restart;
mod result;
mod settings;
mod stalls;
mod starts;
pub(crate) mod streams;
mod transfer;
mod watch;
mod write;
mod writers;

use crate::cluster::Cluster;
use crate::measure::{Bound, Goal, Metric, Row};
use result::RowResult;
pub(crate) use settings::Settings;
use stalls::Fault;

/// A workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    /// Durable small writes.
    Write { clients: usize },
    /// Reads of single records, linearizable or from the local state of a member.
    Read { clients: usize, local: bool },
    /// Leases that are granted and released.
    Lease { clients: usize },
    /// Time from a write to its event at another member, with a number of other writers.
    Watch { writers: usize },
    /// Keepalives of many leases at a fixed rate.
    Keepalive,
    /// Writes while the leader is killed or frozen.
    Stalls { fault: Fault },
    /// Writes while the leadership is transferred.
    Transfer,
    /// Memory and disk usage, idle or with many records.
    Memory { full: bool },
    /// Costs with a part of the many records.
    Growth { part: usize },
    /// Time until restarted members with many records serve.
    Restart,
    /// Time until the process of a session runs, and the resource usage of ten such sessions.
    ProcessSessions,
    /// Time until the program of a session answers, and the memory that each session costs.
    Starts { isolation: &'static str },
    /// Speed and memory of streams to a program in a session, and of other paths to it.
    Streams,
    /// Size of a data folder after many writes.
    Folder,
}

/// Cluster that a workload needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// One that other workloads use as well, in each round.
    Shared,
    /// A new one, which only adjacent workloads with the same name share. They run once.
    Own(&'static str),
}

impl Work {
    /// Returns all workloads in the order in which they are measured.
    pub(crate) fn all() -> Vec<Self> {
        vec![
            Self::Write { clients: 1 },
            Self::Write { clients: 16 },
            Self::Write { clients: 64 },
            Self::Write { clients: 256 },
            Self::Read {
                clients: 1,
                local: false,
            },
            Self::Read {
                clients: 64,
                local: false,
            },
            Self::Read {
                clients: 64,
                local: true,
            },
            Self::Lease { clients: 64 },
            Self::Watch { writers: 0 },
            Self::Watch { writers: 16 },
            Self::Keepalive,
            Self::Stalls { fault: Fault::Kill },
            Self::Stalls { fault: Fault::Freeze },
            Self::Transfer,
            Self::Memory { full: false },
            Self::Memory { full: true },
            Self::Restart,
            Self::Growth { part: 100 },
            Self::Growth { part: 10 },
            Self::Growth { part: 1 },
            Self::ProcessSessions,
            Self::Starts { isolation: "none" },
            Self::Starts { isolation: "sandbox" },
            Self::Streams,
            Self::Folder,
        ]
    }

    /// Returns the name for `--only`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Write { .. } => "write",
            Self::Read { local: false, .. } => "read",
            Self::Read { local: true, .. } => "local-read",
            Self::Lease { .. } => "lease",
            Self::Watch { .. } => "watch",
            Self::Keepalive => "keepalive",
            Self::Stalls { .. } => "stalls",
            Self::Transfer => "transfer",
            Self::Memory { .. } => "memory",
            Self::Growth { .. } => "growth",
            Self::Restart => "restart",
            Self::ProcessSessions => "process-sessions",
            Self::Starts { .. } => "starts",
            Self::Streams => "streams",
            Self::Folder => "folder",
        }
    }

    /// Returns the cluster that the workload needs.
    pub(crate) fn place(self) -> Place {
        match self {
            Self::Write { .. }
            | Self::Read { .. }
            | Self::Lease { .. }
            | Self::Watch { .. }
            | Self::Keepalive => Place::Shared,
            Self::Stalls { .. } | Self::Transfer => Place::Own("faults"),
            Self::Memory { .. } | Self::Restart => Place::Own("many records"),
            Self::Growth { .. } => Place::Own("growth"),
            Self::ProcessSessions => Place::Own("process sessions"),
            Self::Starts { isolation } => Place::Own(isolation),
            Self::Streams => Place::Own("streams"),
            Self::Folder => Place::Own("folder"),
        }
    }

    /// Returns whether the workload does not exist for etcd.
    pub(crate) fn is_regent_only(self) -> bool {
        match self {
            Self::Write { .. }
            | Self::Read { .. }
            | Self::Lease { .. }
            | Self::Watch { .. }
            | Self::Keepalive
            | Self::Stalls { .. }
            | Self::Transfer
            | Self::Memory { .. }
            | Self::Restart => false,
            Self::Growth { .. }
            | Self::ProcessSessions
            | Self::Starts { .. }
            | Self::Streams
            | Self::Folder => true,
        }
    }

    /// Returns the rows of the report that this workload fills.
    pub(crate) fn rows(self, settings: &Settings) -> Vec<Row> {
        let row = |title: String, goals: &[(Metric, Bound)]| Row {
            id: title.replace([',', '(', ')', ':'], "").replace(' ', "-"),
            title,
            goals: goals
                .iter()
                .map(|(metric, bound)| Goal {
                    metric: *metric,
                    bound: *bound,
                })
                .collect(),
            regent_only: self.is_regent_only(),
        };
        let shown = |metrics: &[Metric]| -> Vec<(Metric, Bound)> {
            metrics.iter().map(|metric| (*metric, Bound::Shown)).collect()
        };
        let no_worse = (Metric::P99, Bound::AtMostTimes(1.0));
        let times = |times: f64| (Metric::Rate, Bound::AtLeastTimes(times));
        match self {
            Self::Write { clients } => {
                let title = format!("durable write, {}", many(clients));
                vec![match settings.cloud.as_ref().map(|cloud| cloud.disk_limit) {
                    None if clients == 1 => row(title, &[times(1.1)]),
                    None => row(title, &[times(2.0), no_worse]),
                    Some(limit) => {
                        let goal = if limit == 500 && matches!(clients, 16 | 64) {
                            3.0
                        } else {
                            1.0
                        };
                        row(format!("{title}, {limit} IOPS"), &[times(goal)])
                    }
                }]
            }
            Self::Read { clients, local } => {
                let kind = if local { "local" } else { "linearizable" };
                let goals = [times(2.0)];
                let goals = if clients == 1 { &[][..] } else { &goals };
                vec![row(format!("{kind} read, {}", many(clients)), goals)]
            }
            Self::Lease { clients } => vec![
                row(format!("lease grant, {}", many(clients)), &[times(3.0)]),
                row(format!("lease release, {}", many(clients)), &[times(3.0)]),
            ],
            Self::Watch { writers: 0 } => vec![row("watch (paced)".to_owned(), &[no_worse])],
            Self::Watch { writers } => {
                let goals = [no_worse, (Metric::BesideRate, Bound::Shown)];
                vec![row(format!("watch (paced), {writers} writers"), &goals)]
            }
            Self::Keepalive => {
                vec![row(
                    "lease keepalives (paced)".to_owned(),
                    &[(Metric::Cores, Bound::AtMostTimes(0.5))],
                )]
            }
            Self::Stalls { fault } => {
                let title = match fault {
                    Fault::Kill => "leader killed, 16 writers",
                    Fault::Freeze => "leader frozen, 16 writers",
                };
                let mut goals = vec![
                    (Metric::StallMedian, Bound::AtMost(700.0)),
                    (Metric::StallMax, Bound::AtMost(1500.0)),
                ];
                goals.extend(shown(&[
                    Metric::StallMin,
                    Metric::Elected,
                    Metric::Broken,
                    Metric::BrokenMax,
                ]));
                vec![row(title.to_owned(), &goals)]
            }
            Self::Transfer => {
                let mut goals = vec![
                    (Metric::StallMax, Bound::AtMost(50.0)),
                    (Metric::BrokenMax, Bound::AtMost(0.0)),
                ];
                goals.extend(shown(&[Metric::StallMedian, Metric::BrokenElsewhere]));
                vec![row("leadership handed over, 16 writers".to_owned(), &goals)]
            }
            Self::Memory { full } => {
                let title = if full {
                    format!("memory, {}", records(settings.many))
                } else {
                    "memory, idle".to_owned()
                };
                let goals = [
                    (Metric::MemberMb, Bound::AtMostTimes(1.0)),
                    (Metric::DataMb, Bound::Shown),
                ];
                vec![row(title, &goals)]
            }
            Self::Growth { part } => {
                let metrics = [
                    Metric::ReadRate,
                    Metric::MemberMb,
                    Metric::DataMb,
                    Metric::SnapshotMb,
                    Metric::SnapshotMs,
                    Metric::ListMs,
                    Metric::Ready,
                ];
                let title = format!(
                    "growth, {}: write, 64 clients",
                    records(growth::count(settings, part))
                );
                vec![row(title, &shown(&metrics))]
            }
            Self::Restart => restart::TITLES
                .iter()
                .map(|title| {
                    let title = format!("restart of {title}, {}", records(settings.many));
                    row(title, &[(Metric::Ready, Bound::AtMostTimes(1.0))])
                })
                .collect(),
            Self::ProcessSessions => {
                let goals = [
                    (Metric::MemberMb, Bound::AtMost(1073.7)),
                    (Metric::Cores, Bound::AtMost(0.5)),
                    (Metric::AgentMb, Bound::AtMost(536.9)),
                    (Metric::AgentCores, Bound::AtMost(0.2)),
                ];
                vec![
                    row("session until its process runs, 1 client".to_owned(), &[]),
                    row("10 sessions that run: a node, an agent".to_owned(), &goals),
                ]
            }
            Self::Starts { isolation } => {
                let [one, all, memory] = if isolation == "none" {
                    [15.0, 1000.0, 1.0]
                } else {
                    [80.0, 4000.0, 5.0]
                };
                let goals = [
                    (Metric::Ready, Bound::AtMost(all)),
                    (Metric::SessionMb, Bound::AtMost(memory)),
                ];
                vec![
                    row(
                        format!("one start, isolation {isolation}"),
                        &[(Metric::P50, Bound::AtMost(one))],
                    ),
                    row(
                        format!(
                            "{} starts, {}, isolation {isolation}",
                            settings.starts,
                            many(starts::CLIENTS)
                        ),
                        &goals,
                    ),
                ]
            }
            Self::Streams => {
                let goals = [
                    (Metric::HopP50, Bound::AtMost(1.5)),
                    (Metric::HopP99, Bound::AtMost(1.5)),
                    (Metric::PerCore, Bound::AtLeast(0.5)),
                    (Metric::NodeStreamKib, Bound::AtMost(32.0)),
                    (Metric::AgentStreamKib, Bound::AtMost(32.0)),
                ];
                let paths = streams::Path::available().into_iter();
                paths
                    .map(|path| {
                        row(
                            path.title().to_owned(),
                            if path.is_regent() { &goals } else { &[] },
                        )
                    })
                    .collect()
            }
            Self::Folder => {
                let goals = [
                    (Metric::FolderShare, Bound::AtMost(1.0)),
                    (Metric::DataMb, Bound::Shown),
                    (Metric::SnapshotMb, Bound::Shown),
                ];
                vec![row(
                    format!("folder after {} writes", settings.folder_writes),
                    &goals,
                )]
            }
        }
    }

    /// Runs the workload.
    pub(crate) async fn run(
        self,
        cluster: &mut Cluster,
        settings: &Settings,
    ) -> anyhow::Result<Vec<RowResult>> {
        match self {
            Self::Write { clients } => write::run(cluster, clients, settings).await,
            Self::Read { clients, local } => read::run(cluster, clients, local, settings).await,
            Self::Lease { clients } => lease::run(cluster, clients, settings).await,
            Self::Watch { writers } => watch::run(cluster, writers, settings).await,
            Self::Keepalive => keepalive::run(cluster, settings).await,
            Self::Stalls { fault } => stalls::run(cluster, fault, settings).await,
            Self::Transfer => transfer::run(cluster, settings).await,
            Self::Memory { full } => memory::run(cluster, full, settings).await,
            Self::Growth { part } => growth::run(cluster, part, settings).await,
            Self::Restart => restart::run(cluster, settings).await,
            Self::ProcessSessions => process_sessions::run(cluster, settings).await,
            Self::Starts { isolation } => starts::run(cluster, isolation, settings).await,
            Self::Streams => streams::run(cluster, settings).await,
            Self::Folder => folder::run(cluster, settings).await,
        }
    }
}

fn records(count: usize) -> String {
    format!("{count} records")
}

fn many(clients: usize) -> String {
    if clients == 1 {
        "1 client".to_owned()
    } else {
        format!("{clients} clients")
    }
}
