//! Checks the recorded history of a run and the final state of the cluster.

use std::collections::BTreeMap;

use regent_history::quota::Change;
use regent_history::{Violation, effects, fencing, lease, quota, register, watch};
use regent_server::replica::{Node, View};
use regent_state::AnyRecord;

use crate::clients::agents::{AgentConfig, Target};
use crate::clients::history::History;
use crate::clients::sessions;

/// Name of the checker for clusters that do not recover.
pub const RECOVERY: &str = "the cluster recovers";
/// Name of the checker for responses that the API does not allow.
pub const API_RESPONSES: &str = "responses follow the API";
/// Name of the checker that compares session records with the targets.
pub const SESSION_RECORDS: &str = "session records match the targets";
/// Name of the checker for repeated requests.
pub const ONE_EFFECT: &str = "repeated requests have one effect";
/// Name of the checker for the tokens that exclusive sessions get.
pub const FENCING_TOKENS: &str = "fencing tokens of sessions grow";
/// Name of the checker for records that contradict each other.
pub const CONSISTENT_STATE: &str = "records and indexes agree";
/// Name of the checker for panics.
pub const PANICS: &str = "no code panics";

/// Checks the recorded history.
///
/// `node` is any node, because all nodes have applied the same entries at the end of a run.
pub fn check_history(
    history: &History,
    agents: &[(AgentConfig, Target)],
    node: Option<Node>,
) -> Result<(), Violation> {
    if !history.unexpected.is_empty() {
        return Err(
            Violation::new(API_RESPONSES, "the API does not allow some responses")
                .with(history.unexpected.clone()),
        );
    }
    for (name, calls) in &history.registers {
        register::check(name, calls)?;
    }
    for (config, target) in agents {
        let started = target.lock().started.clone();
        effects::once_in_order(&started, &[]).map_err(|violation| violation.with([config.name()]))?;
    }
    for (name, tenures) in &history.leases {
        lease::check(name, tenures)?;
    }
    for (name, tokens) in &history.tokens {
        fencing::check(name, &tokens.grants, &tokens.accepted)?;
    }
    let Some(node) = node else {
        return Err(Violation::new(RECOVERY, "node 1 is not running at the end"));
    };
    let view = node.view();
    let consistency = view.state.check();
    consistency.map_err(|what| Violation::new(CONSISTENT_STATE, what))?;
    check_sessions(history, &view)?;
    check_quotas(&view)?;
    check_watches(history, &view)
}

/// Checks that acknowledged sessions exist, and that repeated requests created only one session.
fn check_sessions(history: &History, view: &View) -> Result<(), Violation> {
    if !history.duplicates.is_empty() {
        let what = "a repeated request had more than one effect";
        return Err(Violation::new(ONE_EFFECT, what).with(history.duplicates.clone()));
    }
    for (key, name) in &history.sessions {
        let made: Vec<String> = view
            .state
            .sessions()
            .values()
            .filter(|session| session.tags.contains(key))
            .map(|session| session.name.to_string())
            .collect();
        if made != [name.clone()] {
            let what = format!("the request {key} returned {name}, but other sessions have its tag");
            return Err(Violation::new(ONE_EFFECT, what).with(made));
        }
    }
    Ok(())
}

/// Checks that no user exceeded the quota at any revision. The events contain all changes, because none are pruned
/// during a run.
fn check_quotas(view: &View) -> Result<(), Violation> {
    let mut changes: BTreeMap<String, Vec<Change>> = BTreeMap::new();
    for (id, event) in view.state.events().iter() {
        if let AnyRecord::Session(session) = &event.record {
            let change = Change {
                revision: id.0.0,
                name: session.name.to_string(),
                counts: !session.state.is_final(),
            };
            changes.entry(session.user.to_string()).or_default().push(change);
        }
    }
    for (user, changes) in &changes {
        quota::check(user, sessions::QUOTA, changes)?;
    }
    Ok(())
}

/// Returns the position of the newest event.
pub fn last_event(view: &View) -> Option<(u64, u64)> {
    let (id, _) = view.state.events().iter().last()?;
    Some((id.0.0, u64::from(id.1)))
}

/// Checks that all watchers received the events of the log, starting with the first one.
fn check_watches(history: &History, view: &View) -> Result<(), Violation> {
    if !history.not_resumed.is_empty() {
        let what = "a watch could not resume";
        return Err(Violation::new(watch::CHECKER, what).with(history.not_resumed.clone()));
    }
    let seen: BTreeMap<(u64, u64), &str> = history
        .watched
        .iter()
        .flat_map(|watched| &watched.events)
        .map(|event| (event.id, event.content.as_str()))
        .collect();
    let in_the_log = view.state.events().iter().map(|(id, event)| {
        let id = (id.0.0, u64::from(id.1));
        let content = seen
            .get(&id)
            .map_or_else(|| event.name(), |content| (*content).to_owned());
        watch::Event { id, content }
    });
    let log = watch::Watched {
        watcher: "the log".to_owned(),
        events: in_the_log.collect(),
    };
    let first = log.events.first();
    if let Some(late) = history.watched.iter().find(|one| one.events.first() != first) {
        let what = format!("{} did not start with the first event", late.watcher);
        return Err(Violation::new(watch::CHECKER, what).with([format!("{first:?}")]));
    }
    // The log is treated as another watcher, so that events which no watcher received are reported as well.
    let mut all = history.watched.clone();
    all.push(log);
    watch::check(&all)
}
