//! Starts of real sessions, from the request until the program answers, with and without a sandbox.
//!
//! The program is `busybox httpd`. The agent reports a session as running only after its port accepts connections.

use std::time::Instant;

use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use serde_json::json;

use super::process_sessions::{make, runs, start_agent, stop};
use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::Cluster;
use crate::cluster::regent::Regent;
use crate::measure::{Latencies, Metric, Values};
use crate::process::{Process, find};

/// Number of clients that start sessions at the same time.
pub(super) const CLIENTS: usize = 8;

pub(super) async fn run(
    cluster: &Cluster,
    isolation: &str,
    settings: &Settings,
) -> anyhow::Result<Vec<RowResult>> {
    let Cluster::Regent(regent) = cluster else {
        bail!("etcd has no sessions");
    };
    let busybox = find("busybox").context("busybox is not installed")?;
    let command = json!(["sh", "-c", "exec \"$0\" httpd -f -p 127.0.0.1:$PORT", busybox]);
    let spec = json!({ "command": command, "ports": [{ "containerPort": 8080 }] });
    let name = format!("httpd-{isolation}");
    let template = json!({ "metadata": { "name": name }, "spec": spec });
    regent
        .call(0, "POST", "/api/v1/templates", Some(template))
        .await?;
    let agent = start_agent(regent, isolation).await?;
    let mut connection = regent.connect(0).await?;

    let mut single = Values::new();
    let (names, latencies) = start(regent, &name, settings.real_sessions).await?;
    latencies.write(&mut single);
    stop(&mut connection, &names).await?;

    let since = Instant::now();
    let shares = (0..CLIENTS).map(|client| (settings.starts + client) / CLIENTS);
    let started = try_join_all(shares.map(|count| start(regent, &name, count))).await?;
    let ready = since.elapsed().as_secs_f64() * 1000.0;
    let memory = overhead_mb(&agent)? / settings.starts as f64;
    for (names, _) in started {
        stop(&mut connection, &names).await?;
    }
    let many = Values::from([(Metric::Ready, ready), (Metric::SessionMb, memory)]);
    let results = [single, many]
        .into_iter()
        .enumerate()
        .map(|(row, values)| RowResult {
            row,
            values,
            failure: None,
        });
    Ok(results.collect())
}

/// Starts sessions one after the other. Returns their names.
async fn start(regent: &Regent, template: &str, count: usize) -> anyhow::Result<(Vec<String>, Latencies)> {
    let mut connection = regent.connect(0).await?;
    let (mut names, mut latencies) = (Vec::new(), Latencies::new());
    for _ in 0..count {
        let since = Instant::now();
        let name = make(&mut connection, template).await?;
        runs(&mut connection, &name).await?;
        latencies.record(since.elapsed());
        names.push(name);
    }
    Ok((names, latencies))
}

/// Returns the proportional memory (PSS) of all descendants of the agent except the programs, in MB.
fn overhead_mb(agent: &Process) -> anyhow::Result<f64> {
    let read =
        |pid: u32, file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
    let field = |pid: u32, file: &str, name: &str| -> Option<u32> {
        read(pid, file)
            .lines()
            .find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
    };
    let parent = |pid: &u32| field(*pid, "status", "PPid:");
    let pids = std::fs::read_dir("/proc")?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let helpers = pids.filter(|pid| {
        read(*pid, "comm") != "busybox\n"
            && std::iter::successors(parent(pid), parent).any(|above| above == agent.pid())
    });
    let kib: u32 = helpers.filter_map(|pid| field(pid, "smaps_rollup", "Pss:")).sum();
    Ok(f64::from(kib) * 1024.0 / 1e6)
}
