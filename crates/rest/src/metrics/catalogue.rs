//! Lists every metric of a node: name, kind, labels and help text.
//!
//! A test compares this table with docs/reference/metrics.md. Counters without labels, and those used by alerts, start
//! at 0, because an alert cannot evaluate a missing series.

/// Kind of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Counter,
    Gauge,
    Histogram,
}

use Kind::{Counter, Gauge, Histogram};

/// Name, kind, labels and help text of each metric. Label values are bounded sets (routes, states, kinds,
/// members, agents) and never contain names chosen by users.
pub(super) const METRICS: &[(&str, Kind, &[&str], &str)] = &[
    (
        "regent_build_info",
        Gauge,
        &["version", "feature_level"],
        "Always 1; the labels describe the running program",
    ),
    ("regent_ready", Gauge, &[], "1 if this node serves requests"),
    (
        "regent_member_reachable",
        Gauge,
        &["member"],
        "1 if this node can reach the member",
    ),
    (
        "regent_problems",
        Gauge,
        &["code", "severity"],
        "Problems of the cluster as this node sees them, as in its status",
    ),
    (
        "regent_failure_tolerance",
        Gauge,
        &[],
        "Machines that can fail without stopping writes or losing saves",
    ),
    (
        "regent_clock_offset_seconds",
        Gauge,
        &[],
        "Wall clock of the leader minus cluster time",
    ),
    (
        "regent_applied_revision",
        Gauge,
        &[],
        "Last revision applied by this node",
    ),
    ("regent_raft_term", Gauge, &[], "Current Raft term"),
    (
        "regent_raft_is_leader",
        Gauge,
        &[],
        "1 if this node is the leader",
    ),
    (
        "regent_raft_leader_id",
        Gauge,
        &[],
        "Id of the leader known to this node; 0 if none",
    ),
    (
        "regent_raft_last_log_index",
        Gauge,
        &[],
        "Index of the last entry in the log of this node",
    ),
    (
        "regent_raft_applied_index",
        Gauge,
        &[],
        "Index of the last entry applied by this node",
    ),
    (
        "regent_raft_snapshot_index",
        Gauge,
        &[],
        "Index of the last entry in the newest snapshot of this node",
    ),
    (
        "regent_raft_reachable_voters",
        Gauge,
        &[],
        "Voters that this node can reach, including itself",
    ),
    (
        "regent_raft_proposals_total",
        Counter,
        &["outcome"],
        "Writes received by this node, by outcome",
    ),
    (
        "regent_raft_proposal_seconds",
        Histogram,
        &[],
        "Time until a write is applied by this node or rejected",
    ),
    (
        "regent_raft_proposals_in_flight",
        Gauge,
        &[],
        "Writes of this node that wait for their outcome; at most 8192",
    ),
    (
        "regent_raft_snapshot_seconds",
        Histogram,
        &[],
        "Time to write a snapshot",
    ),
    (
        "regent_raft_failures_total",
        Counter,
        &[],
        "Fatal errors of Raft or its storage; each stops the node, so this must stay 0",
    ),
    (
        "regent_raft_digest_alarms_total",
        Counter,
        &[],
        "Times that the states of the members differed; must stay 0",
    ),
    (
        "regent_peer_connections_failed_total",
        Counter,
        &["kind"],
        "Connections between nodes that were rejected or lost",
    ),
    (
        "regent_log_sync_seconds",
        Histogram,
        &[],
        "Time to sync the log to disk",
    ),
    (
        "regent_log_running_sync_seconds",
        Gauge,
        &[],
        "Time for which the current sync of the log has been running; 0 if none runs",
    ),
    (
        "regent_log_appended_entries_total",
        Counter,
        &[],
        "Entries appended to the log",
    ),
    (
        "regent_log_appended_bytes_total",
        Counter,
        &[],
        "Bytes appended to the log",
    ),
    ("regent_log_entries", Gauge, &[], "Entries in the log"),
    ("regent_log_bytes", Gauge, &[], "Size of the log files"),
    (
        "regent_snapshot_bytes",
        Gauge,
        &[],
        "Size of the newest snapshot; 0 if none",
    ),
    (
        "regent_snapshot_timestamp_seconds",
        Gauge,
        &[],
        "Unix time of the newest snapshot; 0 if none",
    ),
    (
        "regent_disk_free_bytes",
        Gauge,
        &[],
        "Free space on the file system of the data directory",
    ),
    (
        "regent_disk_size_bytes",
        Gauge,
        &[],
        "Size of the file system of the data directory",
    ),
    (
        "regent_http_requests_total",
        Counter,
        &["method", "route", "status"],
        "HTTP requests, by response status",
    ),
    (
        "regent_http_request_duration_seconds",
        Histogram,
        &["method", "route"],
        "Time until the response headers are sent",
    ),
    (
        "regent_http_requests_in_flight",
        Gauge,
        &[],
        "HTTP requests in flight",
    ),
    (
        "regent_logins_rate_limited_total",
        Counter,
        &[],
        "Logins rejected because of too many failed attempts",
    ),
    (
        "regent_event_streams",
        Gauge,
        &[],
        "Open event streams on this node",
    ),
    (
        "regent_event_streams_slow_total",
        Counter,
        &[],
        "Event streams closed because the client read too slowly",
    ),
    (
        "regent_agent_connections",
        Gauge,
        &[],
        "Agent connections held by this node",
    ),
    (
        "regent_agent_connections_closed_total",
        Counter,
        &["code"],
        "Agent connections closed by this node, by WebSocket close code",
    ),
    (
        "regent_agent_connections_superseded_total",
        Counter,
        &[],
        "Agent connections superseded by a newer connection of the same agent",
    ),
    (
        "regent_agent_duplicates_rejected_total",
        Counter,
        &[],
        "Agent connections rejected because another process uses the same agent id",
    ),
    (
        "regent_agent_slow_consumers_total",
        Counter,
        &[],
        "Agent connections closed because the agent read too slowly",
    ),
    (
        "regent_agent_frames_total",
        Counter,
        &["direction"],
        "Frames received from agents (in) and sent to agents (out)",
    ),
    (
        "regent_agent_frames_ignored_total",
        Counter,
        &["reason"],
        "Agent frames that were ignored, by reason",
    ),
    (
        "regent_agent_reports_superseded_total",
        Counter,
        &[],
        "Agent reports rejected because their epoch was superseded",
    ),
    (
        "regent_agent_reports_rejected_total",
        Counter,
        &[],
        "Agent reports rejected for other reasons",
    ),
    (
        "regent_log_lines_dropped_total",
        Counter,
        &[],
        "Log lines dropped because stderr was blocked",
    ),
    (
        "regent_agent_connections_drained_total",
        Counter,
        &[],
        "Agent connections closed because this node lost its quorum",
    ),
    (
        "regent_streams_total",
        Counter,
        &["outcome"],
        "Connections to programs in sessions, by outcome (opened or an error code)",
    ),
    (
        "regent_stream_clients",
        Gauge,
        &[],
        "Requests and connections of clients to sessions through this node",
    ),
    (
        "regent_stream_bytes_total",
        Counter,
        &[],
        "Bytes transferred between clients and sessions, in both directions",
    ),
    (
        "regent_commands_sent_total",
        Counter,
        &[],
        "Commands sent to agents",
    ),
    (
        "regent_command_progress_total",
        Counter,
        &[],
        "Progress reports received from agents",
    ),
    (
        "regent_command_seconds",
        Histogram,
        &["stage"],
        "Time from dispatch to acknowledgement, and from creation to completion, in cluster time",
    ),
    (
        "regent_events_applied_total",
        Counter,
        &["kind", "to"],
        "Events applied by this node",
    ),
    (
        "regent_lease_waiters",
        Gauge,
        &[],
        "Requests and connections that wait for leases on this node",
    ),
    (
        "regent_keepalives_total",
        Counter,
        &[],
        "Lease renewals sent to the leader",
    ),
    (
        "regent_keepalive_round_seconds",
        Histogram,
        &[],
        "Time until a batch of lease renewals is answered",
    ),
    (
        "regent_keepalive_rounds_failed_total",
        Counter,
        &[],
        "Batches of lease renewals that no leader confirmed",
    ),
    (
        "regent_leases_expired_total",
        Counter,
        &[],
        "Leases expired by this node as the leader",
    ),
    (
        "regent_certificate_expiry_timestamp_seconds",
        Gauge,
        &[],
        "Unix time at which the first certificate of this node expires; 0 without TLS",
    ),
    (
        "regent_http_handshakes_failed_total",
        Counter,
        &["kind"],
        "Failed TLS handshakes on the HTTP port",
    ),
    (
        "regent_http_connections_refused_total",
        Counter,
        &[],
        "HTTP connections closed because their address had too many",
    ),
    (
        "regent_requests_limited_total",
        Counter,
        &[],
        "Requests rejected by the rate limit per user or agent",
    ),
    (
        "regent_audit_log_delay_seconds",
        Gauge,
        &[],
        "Time since the audit log of this node last had all events; 0 without one",
    ),
    (
        "regent_audit_log_gaps_total",
        Counter,
        &[],
        "Gaps in the audit log of this node",
    ),
    (
        "regent_backups_total",
        Counter,
        &["outcome"],
        "Scheduled backups of this node, by outcome (done or failed)",
    ),
    (
        "regent_backup_last_success_timestamp_seconds",
        Gauge,
        &[],
        "Unix time at which the newest scheduled backup of this node started; 0 if none",
    ),
    (
        "regent_reconciler_actions_total",
        Counter,
        &[],
        "Actions taken by the reconcilers of this node as the leader",
    ),
    (
        "regent_sessions",
        Gauge,
        &["state"],
        "Sessions in the state of this node",
    ),
    (
        "regent_records_bytes",
        Gauge,
        &[],
        "Estimated memory of all records",
    ),
    (
        "regent_records_budget_bytes",
        Gauge,
        &[],
        "Budget of the records, from which growth is refused",
    ),
    (
        "regent_agents",
        Gauge,
        &["status"],
        "Agents in the state of this node",
    ),
    (
        "regent_agents_unhealthy",
        Gauge,
        &[],
        "Online agents that cannot start sessions",
    ),
    ("regent_homes_saved", Gauge, &[], "Homes that have a save"),
    (
        "regent_homes_unprotected",
        Gauge,
        &[],
        "Saved homes whose saves fail, or whose agent or store is lost",
    ),
    (
        "regent_home_save_age_seconds",
        Gauge,
        &[],
        "Age of the oldest save of an unprotected home that may have changed since; otherwise 0",
    ),
    (
        "regent_home_store_bytes",
        Gauge,
        &[],
        "Size of all repositories, as agents have reported it",
    ),
    (
        "regent_home_stores_full",
        Gauge,
        &[],
        "Members whose store of homes is full",
    ),
    (
        "regent_home_stores_offline",
        Gauge,
        &[],
        "Members whose store of homes is offline",
    ),
    (
        "regent_agent_disk_free_bytes",
        Gauge,
        &["agent"],
        "Free space on the fullest disk of an agent that this node serves; otherwise 0",
    ),
    (
        "regent_agent_disk_size_bytes",
        Gauge,
        &["agent"],
        "Size of that disk; 0 if it is not known",
    ),
    (
        "regent_agent_session_disk_bytes",
        Gauge,
        &["agent"],
        "Disk space of the sessions of that agent, as last measured",
    ),
    (
        "regent_replacements_paused",
        Gauge,
        &[],
        "1 while no session is replaced automatically, because most agents are offline",
    ),
    (
        "regent_commands",
        Gauge,
        &["status"],
        "Commands in the state of this node",
    ),
    (
        "regent_leases",
        Gauge,
        &[],
        "Held leases in the state of this node",
    ),
    (
        "regent_events",
        Gauge,
        &[],
        "Events stored in the state of this node",
    ),
    (
        "regent_idempotency_keys",
        Gauge,
        &[],
        "Idempotency keys stored in the state of this node",
    ),
    (
        "regent_runtime_workers",
        Gauge,
        &[],
        "Worker threads of the async runtime",
    ),
    (
        "regent_runtime_tasks",
        Gauge,
        &[],
        "Live tasks of the async runtime",
    ),
    (
        "regent_runtime_queue_depth",
        Gauge,
        &[],
        "Tasks in the global queue of the async runtime",
    ),
];

/// Outcomes of a write, as counted by `regent-raft`.
const OUTCOMES: [&str; 9] = [
    "done",
    "no_leader",
    "no_quorum",
    "busy",
    "too_large",
    "needs_upgrade",
    "panicked",
    "unknown",
    "stopped",
];

/// Registers the help texts and creates the series that must exist from the start.
pub(super) fn register() {
    for &(name, kind, labels, help) in METRICS {
        match kind {
            Counter => metrics::describe_counter!(name, help),
            Gauge => metrics::describe_gauge!(name, help),
            Histogram => metrics::describe_histogram!(name, help),
        }
        if !labels.is_empty() {
            continue;
        }
        // Creates the series without changing its value.
        match kind {
            Counter => metrics::counter!(name).increment(0),
            Gauge => metrics::gauge!(name).increment(0.0),
            Histogram => drop(metrics::histogram!(name)),
        }
    }
    for outcome in OUTCOMES {
        metrics::counter!("regent_raft_proposals_total", "outcome" => outcome).increment(0);
    }
    for outcome in ["done", "failed"] {
        metrics::counter!("regent_backups_total", "outcome" => outcome).increment(0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn metric_names_follow_prometheus_conventions() {
        let mut seen = BTreeSet::new();
        for (name, kind, _, help) in METRICS {
            assert!(seen.insert(name), "{name} is a duplicate");
            assert!(!help.ends_with('.'), "{name}: {help:?} ends with a full stop");
            assert_eq!(name.ends_with("_total"), *kind == Counter, "{name} is a {kind:?}");
            if *kind == Histogram {
                assert!(name.ends_with("_seconds"), "{name} has no buckets");
            }
        }
    }

    #[test]
    fn documentation_lists_every_metric() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        let mut text = std::fs::read_to_string(path).unwrap();
        let table: Vec<String> = METRICS
            .iter()
            .map(|(name, kind, labels, help)| {
                let labels: Vec<String> = labels.iter().map(|label| format!("`{label}`")).collect();
                let kind = format!("{kind:?}").to_lowercase();
                format!("| `{name}` | {kind} | {} | {help} |", labels.join(", "))
            })
            .collect();
        if std::env::var_os("REGENT_UPDATE_DOCS").is_some() {
            let begin = text.find("| `regent_").unwrap();
            let end = text.rfind("\n| `regent_").unwrap() + 1;
            let end = end + text[end..].find('\n').unwrap();
            text.replace_range(begin..end, &table.join("\n"));
            std::fs::write(path, &text).unwrap();
        }
        let documented: BTreeSet<&str> = text
            .lines()
            .filter(|line| line.starts_with("| `regent_"))
            .collect();
        let expected: BTreeSet<&str> = table.iter().map(String::as_str).collect();
        let missing: Vec<_> = expected.difference(&documented).collect();
        let stale: Vec<_> = documented.difference(&expected).collect();
        assert!(
            missing.is_empty() && stale.is_empty(),
            "docs/reference/metrics.md lacks {missing:#?} and has outdated {stale:#?}; update it with REGENT_UPDATE_DOCS=1"
        );
    }
}
