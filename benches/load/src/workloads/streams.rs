//! Streams to a program in a session, compared with other paths to the same program.
//!
//! The paths take turns, so that all of them see the same machine. Each value is the median of the turns.

mod client;
mod path;
pub(crate) mod program;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use futures_util::future::try_join_all;
use serde_json::json;

use self::client::Client;
pub(super) use self::path::Path;
use self::path::Route;
use super::process_sessions::{REGION, runs, start_agent};
use super::result::RowResult;
use super::settings::Settings;
use crate::cluster::Cluster;
use crate::cluster::regent::Regent;
use crate::measure::{Latencies, Metric, Values, median};
use crate::process::{Process, Usage};

/// Number of turns of each path.
const TURNS: u32 = 5;
/// Body size of a small response, and of a download.
const SMALL: usize = 100;
const DOWNLOAD: usize = 16 << 20;
/// Number of parallel downloads.
const DOWNLOADS: usize = 8;
/// Bytes that an idle stream has received before.
const IDLE_BYTES: usize = 1 << 20;
/// Number of idle streams that are opened at the same time.
const CONCURRENCY: usize = 8;
/// Number of idle streams before the measured ones. They take the memory that all streams share.
const FIRST_STREAMS: usize = 32;
const GIB: f64 = (1_u64 << 30) as f64;

pub(super) async fn run(cluster: &Cluster, settings: &Settings) -> anyhow::Result<Vec<RowResult>> {
    let Cluster::Regent(regent) = cluster else {
        bail!("etcd has no sessions");
    };
    let agent = start_agent(regent, "none").await?;
    let (session, program) = start_program(regent).await?;
    let mut paths = Vec::new();
    for path in Path::available() {
        let route = Route::prepare(path, regent, &agent, &session, program).await?;
        paths.push((route, Values::new()));
    }
    measure_memory(cluster, regent, &agent, &mut paths, settings).await?;
    cluster.settle(settings.settle).await;
    let mut turns = vec![Vec::new(); paths.len()];
    for _ in 0..TURNS {
        for ((route, _), turns) in paths.iter().zip(&mut turns) {
            turns.push(measure_speed(route, settings.plan.measure / TURNS).await?);
        }
    }
    for ((_, values), turns) in paths.iter_mut().zip(&turns) {
        for metric in turns[0].keys() {
            let all: Vec<f64> = turns.iter().map(|turn: &Values| turn[metric]).collect();
            values.insert(*metric, median(&all));
        }
    }
    compare(&mut paths);
    let results = paths.into_iter().enumerate().map(|(row, (_, values))| RowResult {
        row,
        values,
        failure: None,
    });
    Ok(results.collect())
}

/// Starts the program in a session. Returns the name of the session and the address of the program.
async fn start_program(regent: &Regent) -> anyhow::Result<(String, SocketAddr)> {
    let program = std::env::current_exe()?;
    let template = json!({
        "metadata": { "name": "bench-program" },
        "spec": { "command": [program, program::ARGUMENT], "ports": [{ "containerPort": 8080 }] },
    });
    regent
        .call(0, "POST", "/api/v1/templates", Some(template))
        .await?;
    let session = json!({ "template": "bench-program", "placement": { "region": REGION } });
    let session = regent.call(0, "POST", "/api/v1/sessions", Some(session)).await?;
    let name = session["name"].as_str().context("a session without a name")?;
    runs(&mut regent.connect(0).await?, name).await?;
    let session = regent
        .call(0, "GET", &format!("/api/v1/sessions/{name}"), None)
        .await?;
    let address = session["metadata"]["address"].as_str().context("no address")?;
    let address = address.trim_start_matches("http://").trim_end_matches('/');
    let address = address.parse().with_context(|| address.to_owned())?;
    Ok((name.to_owned(), address))
}

/// Measures latency and throughput of a path for some time.
async fn measure_speed(route: &Route, time: Duration) -> anyhow::Result<Values> {
    let mut values = Values::new();
    let mut client = route.connect(0).await?;
    let mut latencies = Latencies::new();
    let start = Instant::now();
    while start.elapsed() < time / 3 {
        let since = Instant::now();
        client.get(SMALL).await?;
        latencies.record(since.elapsed());
    }
    latencies.write(&mut values);
    values.remove(&Metric::Max);

    let mut clients = vec![client];
    let (rate, _) = download(route, &mut clients, time / 3).await?;
    values.insert(Metric::OneDownload, rate);
    while clients.len() < DOWNLOADS {
        clients.push(route.connect(0).await?);
    }
    let (rate, cpu) = download(route, &mut clients, time / 3).await?;
    values.insert(Metric::ManyDownloads, rate);
    values.insert(Metric::CpuPerGib, cpu);
    Ok(values)
}

/// Downloads with all clients, and completes their last downloads after this time. Returns GiB per second, and CPU seconds
/// of the path per GiB.
async fn download(route: &Route, clients: &mut [Client], time: Duration) -> anyhow::Result<(f64, f64)> {
    let (start, cpu) = (Instant::now(), route.cpu()?);
    let downloads = clients.iter_mut().map(async |client| {
        let mut count = 0;
        while count == 0 || start.elapsed() < time {
            client.get(DOWNLOAD).await?;
            count += 1;
        }
        anyhow::Ok(count)
    });
    let count: usize = try_join_all(downloads).await?.into_iter().sum();
    let gib = (count * DOWNLOAD) as f64 / GIB;
    Ok((gib / start.elapsed().as_secs_f64(), (route.cpu()? - cpu) / gib))
}

/// Measures the memory of idle streams through Regent.
async fn measure_memory(
    cluster: &Cluster,
    regent: &Regent,
    agent: &Process,
    paths: &mut [(Route, Values)],
    settings: &Settings,
) -> anyhow::Result<()> {
    // Freed memory is reused. So each path has its own node, and the streams stay open until the end.
    let mut streams = Vec::new();
    let regent_paths = paths.iter_mut().filter(|(route, _)| route.path.is_regent());
    for ((route, values), node) in regent_paths.zip(1..) {
        let resident = async || {
            cluster.settle(settings.settle).await;
            anyhow::Ok(
                [regent.members[node].pid, agent.pid()]
                    .map(|pid| Usage::of(pid).map(|usage| usage.resident_mb)),
            )
        };
        open_idle(route, node, FIRST_STREAMS, &mut streams).await?;
        let [node_before, agent_before] = resident().await?;
        open_idle(route, node, settings.idle_streams, &mut streams).await?;
        let [node_after, agent_after] = resident().await?;
        let kib = |before: f64, after: f64| (after - before) * 1e6 / 1024.0 / settings.idle_streams as f64;
        values.insert(Metric::NodeStreamKib, kib(node_before?, node_after?));
        values.insert(Metric::AgentStreamKib, kib(agent_before?, agent_after?));
    }
    Ok(())
}

/// Opens streams that have transferred some bytes and are idle now.
async fn open_idle(
    route: &Route,
    node: usize,
    count: usize,
    streams: &mut Vec<Client>,
) -> anyhow::Result<()> {
    let mut left = count;
    while left > 0 {
        let opened = (0..left.min(CONCURRENCY)).map(async |_| {
            let mut client = route.connect(node).await?;
            client.upgrade(IDLE_BYTES).await?;
            anyhow::Ok(client)
        });
        let opened = try_join_all(opened).await?;
        left -= opened.len();
        streams.extend(opened);
    }
    Ok(())
}

/// Adds values relative to nginx.
fn compare(paths: &mut [(Route, Values)]) {
    let of = |path: Path| {
        paths
            .iter()
            .find(|(route, _)| route.path == path)
            .map(|(_, values)| values.clone())
    };
    let (Some(direct), Some(nginx)) = (of(Path::Direct), of(Path::Nginx)) else {
        return;
    };
    for (route, values) in paths {
        let hops = route.path.hops();
        if hops == 0.0 {
            continue;
        }
        for (latency, ratio) in [(Metric::P50, Metric::HopP50), (Metric::P99, Metric::HopP99)] {
            let added = |values: &Values| values[&latency] - direct[&latency];
            values.insert(ratio, added(values) / hops / added(&nginx));
        }
        let ratio = nginx[&Metric::CpuPerGib] / values[&Metric::CpuPerGib];
        values.insert(Metric::PerCore, ratio);
    }
}
