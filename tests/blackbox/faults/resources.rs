//! Detects processes that leak files, sockets or memory, by comparing their usage at the start and at the end.

use std::collections::BTreeMap;

use regent_history::Violation;

use crate::faults::cluster::{Cluster, REPLICAS, replica_name};

/// Checker name in violations.
pub(crate) const CHECKER: &str = "no leaks";

/// Allowed increase in open files or sockets during a run, for example for sessions.
const ALLOWED_NEW_FILES: usize = 40;
/// The same with active clients. A process that has just started has no connections yet.
const ALLOWED_NEW_FILES_WITH_CLIENTS: usize = 150;
/// Allowed increase in resident memory, in MiB. Covers the tail of the log and a snapshot in progress.
const ALLOWED_NEW_MEMORY_MB: u64 = 200;
/// Maximum resident memory of a process in these short runs, in MiB. Debug builds need the most.
const MAX_MEMORY_MB: u64 = 600;

impl ResourceUsage {
    fn exceeds(&self, before: &Self, allowed_files: usize) -> bool {
        self.files > before.files + allowed_files
            || self.sockets > before.sockets + allowed_files
            || self.memory_mb > before.memory_mb + ALLOWED_NEW_MEMORY_MB
            || self.memory_mb > MAX_MEMORY_MB
    }
}

/// Resource usage of one process.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResourceUsage {
    files: usize,
    sockets: usize,
    memory_mb: u64,
}

/// Returns the resource usage of each process. The key is its name.
pub(crate) fn usage(cluster: &Cluster) -> BTreeMap<String, ResourceUsage> {
    let nodes = cluster.members().into_iter().map(|node| cluster.name(node));
    let names = nodes.chain((0..REPLICAS.len()).map(replica_name));
    names
        .filter_map(|name| Some((name.clone(), read_usage(cluster.pid(&name)?))))
        .collect()
}

fn read_usage(pid: u32) -> ResourceUsage {
    let mut usage = ResourceUsage::default();
    for file in std::fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten()
    {
        usage.files += 1;
        let target = std::fs::read_link(file.path()).unwrap_or_default();
        usage.sockets += usize::from(target.to_string_lossy().starts_with("socket:"));
    }
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = resident.and_then(|text| text.trim().split(' ').next()?.parse::<u64>().ok());
    usage.memory_mb = kib.unwrap_or(0) / 1_024;
    usage
}

/// Compares the usage at the start with the usage after all clients have stopped.
pub(crate) fn check(
    before: &BTreeMap<String, ResourceUsage>,
    after: &BTreeMap<String, ResourceUsage>,
) -> Result<(), Violation> {
    let too_much = before.iter().filter_map(|(name, before)| match after.get(name) {
        None => Some(format!("{name} is not running")),
        Some(usage) => usage
            .exceeds(before, ALLOWED_NEW_FILES)
            .then(|| format!("{name}: {usage:?}, before {before:?}")),
    });
    violation(too_much.collect())
}

/// First and latest usage of each process, measured after each round under constant load.
#[derive(Default)]
pub(crate) struct Samples(BTreeMap<(String, u32), (ResourceUsage, ResourceUsage)>);

impl Samples {
    pub(crate) fn take(&mut self, cluster: &Cluster) {
        for (name, usage) in usage(cluster) {
            if let Some(pid) = cluster.pid(&name) {
                self.0.entry((name, pid)).or_insert((usage, usage)).1 = usage;
            }
        }
    }

    /// Reports processes with growing resource usage.
    pub(crate) fn check(&self) -> Result<(), Violation> {
        let more = self
            .0
            .iter()
            .filter(|(_, (first, last))| last.exceeds(first, ALLOWED_NEW_FILES_WITH_CLIENTS));
        violation(
            more.map(|((name, pid), (first, last))| format!("{name} ({pid}): {last:?}, initially {first:?}"))
                .collect(),
        )
    }
}

fn violation(too_much: Vec<String>) -> Result<(), Violation> {
    if too_much.is_empty() {
        Ok(())
    } else {
        Err(Violation::new(CHECKER, "resource usage has grown too much").with(too_much))
    }
}
