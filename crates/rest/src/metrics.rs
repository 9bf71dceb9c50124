//! Serves `/metrics` in the Prometheus text format.
//!
//! Counters are updated where events occur. Gauges that can be computed from the state are computed for each
//! scrape, which takes one pass over sessions, agents and commands on a blocking thread. There is one recorder
//! per process, shared by all nodes that run in the same test process.

mod catalogue;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use regent_node::api::error::{ApiError, Result};
use regent_node::auth::fair_queue::FairQueue;
use regent_node::leader::node_info;
use regent_node::problems::ProblemCode;
use regent_node::request::authenticate::ClientAddress;
use regent_raft::ClusterStatus;
use regent_state::supported_level;
use regent_types::cluster::Severity;

use crate::status::Monitor;
use crate::status::tolerance::failure_tolerance;

/// Histogram buckets in seconds: from a local read to several elections.
const BUCKETS: [f64; 14] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

/// Interval of [`run_upkeep`].
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A scrape needs no token, and reads all agents and commands.
static SCRAPES: LazyLock<FairQueue> = LazyLock::new(|| FairQueue::new(1));
static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Installs the recorder on the first call. Returns `None` if the program uses another recorder.
pub fn install() -> Option<&'static PrometheusHandle> {
    RECORDER
        .get_or_init(|| {
            let builder = PrometheusBuilder::new()
                .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &BUCKETS)
                .map_err(|error| tracing::warn!(%error, "failed to set histogram buckets; metrics are disabled"))
                .ok()?;
            let recorder = builder.build_recorder();
            let handle = recorder.handle();
            if let Err(error) = metrics::set_global_recorder(recorder) {
                tracing::warn!(%error, "failed to install the metrics recorder because another one exists; /metrics is disabled");
                return None;
            }
            catalogue::register();
            metrics_process::Collector::default().describe();
            Some(handle)
        })
        .as_ref()
}

/// Moves recorded samples into their histograms. The recorder otherwise keeps each sample until
/// the next scrape, so a node that is never scraped would grow with every request.
pub async fn run_upkeep() {
    let Some(handle) = install() else { return };
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        handle.run_upkeep();
    }
}

/// Get the metrics
///
/// Returns the metrics of this node in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "health", operation_id = "getMetrics",
    security(()),
    responses((status = 200, description = "Metrics in the Prometheus text format", body = String, content_type = "text/plain"),
        regent_node::api::openapi::ReadProblems))]
pub(super) async fn get(
    State(monitor): State<Arc<Monitor>>,
    ClientAddress(address): ClientAddress,
) -> Result<Response> {
    let handle = install().ok_or_else(|| ApiError::internal("the process uses another metrics recorder"))?;
    sample_runtime();
    let scrape = move || {
        sample(&monitor);
        handle.run_upkeep();
        handle.render()
    };
    let text = SCRAPES.run(address, scrape).await?;
    let content_type = [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    Ok((content_type, text).into_response())
}

/// Updates the gauges that are computed from the state.
fn sample(monitor: &Monitor) {
    let status = monitor.node().status();
    let view = monitor.node().view();
    let state = &view.state;
    gauge("regent_applied_revision", view.revision.0);
    // Skips the write that `/readyz` performs, so that scrapes do not grow the log.
    gauge("regent_ready", u64::from(monitor.readiness.check().is_ok()));
    if let Some(tls) = &monitor.api.options().tls {
        gauge(
            "regent_certificate_expiry_timestamp_seconds",
            tls.not_after().max(0).cast_unsigned(),
        );
    }
    for member in &status.members {
        let reachable = member.reachable || member.id == status.node;
        metrics::gauge!("regent_member_reachable", "member" => member.id.to_string())
            .set(f64::from(u8::from(reachable)));
    }
    // The recorder cannot remove a series, and a removed member that stays at 0 would raise an alert forever.
    for removed in state.members().values().filter(|member| !member.is_live()) {
        metrics::gauge!("regent_member_reachable", "member" => removed.id.to_string()).set(f64::NAN);
    }
    sample_timing(&status);
    count_problems(monitor);
    if monitor.api.options().memory.is_none() {
        sample_disk(&monitor.api.options().data);
    }
    metrics_process::Collector::default().collect();
    metrics::gauge!("regent_build_info", "version" => node_info::version(),
        "feature_level" => supported_level().to_string())
    .set(1.0);
    gauge(
        "regent_raft_proposals_in_flight",
        monitor.node().proposals_in_flight() as u64,
    );
    for kind in regent_types::session::SessionState::ALL {
        let count = state.count_sessions(kind);
        metrics::gauge!("regent_sessions", "state" => kind.as_str()).set(as_f64(count as u64));
    }
    let status = |agent: &regent_state::record::Agent| {
        if agent.is_online() { "online" } else { "offline" }
    };
    set_counts(
        "regent_agents",
        "status",
        ["online", "offline"].into_iter(),
        state.agents().values().map(|a| status(a)),
    );
    let unhealthy = state.agents().values().filter(|agent| agent.problem().is_some());
    gauge("regent_records_bytes", state.bytes());
    gauge("regent_records_budget_bytes", state.budget());
    gauge("regent_agents_unhealthy", unhealthy.count() as u64);
    gauge("regent_replacements_paused", state.replacement_is_paused().into());
    let statuses = [
        "pending",
        "sent",
        "acknowledged",
        "completed",
        "failed",
        "cancelled",
        "expired",
    ];
    set_counts(
        "regent_commands",
        "status",
        statuses.into_iter(),
        state.commands().values().map(|c| c.state.as_str()),
    );
    for (name, value) in crate::status::saves::gauges(state, monitor.node().cluster_now()) {
        gauge(name, value);
    }
    gauge(
        "regent_failure_tolerance",
        failure_tolerance(monitor, state) as u64,
    );
    gauge("regent_leases", state.leases().len() as u64);
    gauge("regent_events", state.events().len() as u64);
    gauge("regent_idempotency_keys", state.idempotency_count() as u64);
}

fn sample_timing(status: &ClusterStatus) {
    #[allow(clippy::cast_precision_loss)] // offsets are far below 2^53 ms
    metrics::gauge!("regent_clock_offset_seconds").set(status.clock_offset_ms as f64 / 1_000.0);
    metrics::gauge!("regent_log_running_sync_seconds").set(status.running_sync);
}

/// Uses the result of the last periodic check. Sets each possible series, because a gauge keeps its last value.
fn count_problems(monitor: &Monitor) {
    let mut counts = BTreeMap::new();
    for code in ProblemCode::ALL {
        counts.extend([Severity::Info, code.spec().severity].map(|severity| ((*code, severity), 0)));
    }
    for problem in &*monitor.problems.all() {
        *counts
            .entry((problem.finding.code, problem.severity))
            .or_default() += 1;
    }
    for ((code, severity), count) in counts {
        metrics::gauge!("regent_problems", "code" => code.spec().name, "severity" => severity.as_str())
            .set(as_f64(count));
    }
}

/// Measures the data directory and the free disk space. Files that disappear during the scan are ignored.
fn sample_disk(data: &Path) {
    gauge("regent_log_bytes", size(&data.join("log")));
    let newest = files(&data.join("snapshots"))
        .filter(|(path, _)| path.extension().is_some_and(|is| is == "snapshot"))
        .filter_map(|(_, file)| Some((file.modified().ok()?, file.len())))
        .max();
    let written = newest.and_then(|(at, _)| at.duration_since(UNIX_EPOCH).ok());
    gauge("regent_snapshot_bytes", newest.map_or(0, |(_, bytes)| bytes));
    metrics::gauge!("regent_snapshot_timestamp_seconds").set(written.map_or(0.0, |at| at.as_secs_f64()));
    if let Ok(disk) = rustix::fs::statvfs(data) {
        gauge(
            "regent_disk_free_bytes",
            disk.f_bavail.saturating_mul(disk.f_frsize),
        );
        gauge(
            "regent_disk_size_bytes",
            disk.f_blocks.saturating_mul(disk.f_frsize),
        );
    }
}

/// Returns the size of the files in a directory and its direct subdirectories, in bytes.
fn size(folder: &Path) -> u64 {
    files(folder)
        .map(|(path, file)| {
            if file.is_dir() {
                files(&path).map(|(_, file)| file.len()).sum()
            } else {
                file.len()
            }
        })
        .sum()
}

fn files(folder: &Path) -> impl Iterator<Item = (std::path::PathBuf, std::fs::Metadata)> {
    std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .filter_map(Result::ok)
        .filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

fn sample_runtime() {
    let runtime = tokio::runtime::Handle::current().metrics();
    gauge("regent_runtime_workers", runtime.num_workers() as u64);
    gauge("regent_runtime_tasks", runtime.num_alive_tasks() as u64);
    gauge("regent_runtime_queue_depth", runtime.global_queue_depth() as u64);
}

/// Sets a gauge for every label value, including those with a count of 0, because a gauge keeps its last value.
fn set_counts<'a>(
    name: &'static str,
    label: &'static str,
    values: impl Iterator<Item = &'static str>,
    found: impl Iterator<Item = &'a str>,
) {
    let mut counts: BTreeMap<&str, u64> = values.map(|value| (value, 0)).collect();
    for value in found {
        *counts.entry(value).or_default() += 1;
    }
    for (value, count) in counts {
        metrics::gauge!(name, label => value.to_owned()).set(as_f64(count));
    }
}

fn gauge(name: &'static str, value: u64) {
    metrics::gauge!(name).set(as_f64(value));
}

/// Revisions and counts stay below 2^53.
#[allow(clippy::cast_precision_loss)]
fn as_f64(value: u64) -> f64 {
    value as f64
}
