//! Applies all checkers to the recorded history.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use regent_client::{CommandFilter, Consistency, SessionFilter};
use regent_harness::eventually;
use regent_history::quota::Change;
use regent_history::{Violation, digest, effects, fencing, lease, monotonic, quota, register, retry, watch};

use crate::faults::cluster::Cluster;
use crate::faults::run::Records;
use crate::faults::workload::sessions::{QUOTA, Sessions};

/// Checker name in violations by accepted sessions that no longer exist.
const ACCEPTED_SESSIONS: &str = "accepted sessions are kept";
/// Checker name in violations by runs with too little activity.
const ACTIVITY: &str = "enough activity";

/// Reports a run with too little activity. All other checkers would accept it.
pub(crate) fn check_activity(cluster: &Cluster, records: &Records) -> Option<Violation> {
    let sessions = &records.sessions;
    let (effects, losses) = sessions.effects();
    let started: BTreeSet<&str> = effects.iter().map(|effect| effect.session.as_str()).collect();
    let ran = sessions.record(|record| record.running.clone());
    let watched = records.watches.watched();
    let connections = records
        .reports
        .known()
        .iter()
        .map(|(_, grants, _)| grants.len())
        .sum();
    let counts = [
        (
            "register calls",
            records.registers.calls().values().map(Vec::len).sum(),
            200,
        ),
        (
            "lease tenures",
            records
                .leases
                .all()
                .values()
                .map(|lease| lease.tenures.len())
                .sum(),
            6,
        ),
        (
            "token uses",
            records
                .leases
                .all()
                .values()
                .map(|lease| lease.accepted.len())
                .sum(),
            1,
        ),
        ("reconnections of agents", connections, 5),
        ("session starts", effects.len(), 5),
        (
            "session restarts",
            effects.iter().filter(|effect| effect.generation > 1).count(),
            losses.len().min(1),
        ),
        ("running sessions", ran.len(), 5),
        ("commands", sessions.record(|record| record.commands.len()), 5),
        (
            "watch events",
            watched.iter().map(|watched| watched.events.len()).sum(),
            50,
        ),
        ("terms", records.watches.terms().len(), 5),
        ("digests", records.watches.digests().len(), 2),
    ];
    let few = counts.iter().filter(|(_, count, least)| count < least);
    let mut few: Vec<String> = few
        .map(|(what, count, least)| format!("{what}: {count}, expected at least {least}"))
        .collect();
    // Every kind of change that the plan requires must have been made.
    let changes = cluster.changes();
    let undone = changes.iter().filter(|(_, count)| **count == 0);
    few.extend(undone.map(|(what, _)| format!("{what}: none")));
    // Sessions that the API reported as running must have been started.
    few.extend(
        ran.iter()
            .filter(|name| !started.contains(name.as_str()))
            .map(|name| format!("{name} was reported as running, but never started")),
    );
    (!few.is_empty()).then(|| {
        Violation::new(
            ACTIVITY,
            "too little activity, or a reported session was never started",
        )
        .with(few)
    })
}

/// Runs the checks that do not need a settled cluster.
pub(crate) fn check_history(records: &Records) -> Vec<Violation> {
    let mut all = Vec::new();
    for (name, calls) in records.registers.calls() {
        all.push(register::check(&name, &calls));
    }
    for (name, lease) in records.leases.all() {
        all.push(lease::check(name, &lease.tenures));
        all.push(fencing::check(name, &lease.grants, &lease.accepted));
    }
    for (agent, grants, accepted) in records.reports.known() {
        let name = format!("the connection of {agent}");
        all.push(fencing::check(&name, &grants, &accepted));
    }
    let (effects, losses) = records.sessions.effects();
    all.push(effects::once_in_order(&effects, &losses));
    all.push(effects::one_at_a_time(&records.sessions.ran()));
    all.push(retry::check(
        &records.sessions.record(|record| record.answers.clone()),
    ));
    all.push(watch::check(&records.watches.watched()));
    all.push(records.watches.broken());
    all.push(monotonic::check("the term", &records.watches.terms()));
    all.push(digest::check(&records.watches.digests()));
    for user in Sessions::users() {
        all.push(quota::check(user, QUOTA, &quota_changes(records, user)));
    }
    all.into_iter().filter_map(Result::err).collect()
}

/// Returns all changes to a user's quota usage, merged from the events of all watches.
fn quota_changes(records: &Records, user: &str) -> Vec<Change> {
    let watched = records.watches.watched();
    let events: BTreeMap<_, _> = watched
        .iter()
        .flat_map(|watched| watched.events.iter().map(|event| (event.id, event)))
        .collect();
    let change = |event: &watch::Event| {
        let content: serde_json::Value = serde_json::from_str(&event.content).ok()?;
        let record = &content["record"];
        if !content["kind"].as_str()?.starts_with("session.") || record["user"] != user {
            return None;
        }
        let counts = match record["state"].as_str()? {
            // A session keeps the room that it had until it has stopped.
            "terminating" => return None,
            "terminated" | "failed" | "lost" => false,
            // A paused session becomes a stopped one when its machine is lost.
            _ => record["sleep"] != "stopped",
        };
        Some(Change {
            revision: event.id.0,
            name: record["name"].as_str()?.to_owned(),
            counts,
        })
    };
    events.into_values().filter_map(change).collect()
}

/// Runs all checks. All sessions and commands must have finished.
pub(crate) async fn check_settled_cluster(cluster: &Cluster, records: &Records) -> Vec<Violation> {
    let mut all = check_history(records);
    let commands = cluster
        .client(0)
        .all_commands(&CommandFilter::default())
        .await
        .unwrap();
    let known: BTreeSet<String> = commands
        .iter()
        .map(|command| command.command_id.to_string())
        .collect();
    let lost = records.sessions.record(|record| {
        let lost = record.commands.difference(&known);
        lost.map(|command| (format!("{command} no longer exists"), None))
            .collect::<Vec<_>>()
    });
    let open = commands
        .iter()
        .map(|command| {
            let ended = command.status.is_final().then(|| format!("{:?}", command.status));
            (format!("{command:?}"), ended)
        })
        .chain(lost)
        .collect::<Vec<_>>();
    all.extend(effects::ended(&open).err());
    all.extend(lost_sessions(cluster, records).await);
    all.extend(digest::check(&contents(cluster).await).err());
    all
}

/// Reports accepted sessions that no longer exist.
async fn lost_sessions(cluster: &Cluster, records: &Records) -> Option<Violation> {
    let sessions = cluster
        .client(0)
        .all_sessions(&SessionFilter::default())
        .await
        .unwrap();
    let known: BTreeSet<String> = sessions.iter().map(|session| session.name.to_string()).collect();
    let lost: Vec<String> = records
        .sessions
        .record(|record| record.sessions.difference(&known).cloned().collect());
    (!lost.is_empty()).then(|| Violation::new(ACCEPTED_SESSIONS, "accepted sessions are missing").with(lost))
}

/// Returns a hash of the data of each node, all at the same log index.
async fn contents(cluster: &Cluster) -> Vec<(u64, u64, u64)> {
    let nodes = cluster.members();
    eventually("all nodes at one index", || async {
        let mut found = Vec::new();
        for node in &nodes {
            let client = cluster.client_of(*node).with_consistency(Consistency::Stale);
            let index = client.index().await.ok()??;
            let mut hash = DefaultHasher::new();
            format!("{:?}", client.all_sessions(&SessionFilter::default()).await.ok()?).hash(&mut hash);
            format!("{:?}", client.all_commands(&CommandFilter::default()).await.ok()?).hash(&mut hash);
            format!("{:?}", client.all_users().await.ok()?).hash(&mut hash);
            format!("{:?}", client.all_templates().await.ok()?).hash(&mut hash);
            for lease in client.all_leases().await.ok()? {
                (lease.name, lease.token).hash(&mut hash);
            }
            if client.index().await.ok()?? != index {
                return None;
            }
            found.push((cluster.id(*node)?, index.0, hash.finish()));
        }
        found.iter().all(|one| one.1 == found[0].1).then_some(found)
    })
    .await
}
