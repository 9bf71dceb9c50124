//! Names the actions in a change of a home's saves, for watchers and for the audit log.
//!
//! The actions are derived from the two records, so no handler can forget one. Invariant: each change has at least one event,
//! because events also wake the agents.

use std::sync::Arc;

use regent_types::Time;

use super::record::{Saves, Snapshot};
use crate::store::tables::{AnyRecord, EventKind};
use crate::txn::Txn;

pub(super) fn emit(txn: &mut Txn<'_>, old: &Saves, new: &Saves) {
    let mut actions = actions(old, new);
    if actions.is_empty() {
        actions.push((EventKind::HomeSaves, String::new()));
    }
    // The subject of these events is only the id, so the reason names the home and its owner.
    let home = txn
        .state()
        .home(&new.id)
        .map(|home| format!("{} of {}", home.name, home.user));
    let home = home.unwrap_or_default();
    // Leave out the automatic history: no event shows it, and events stay in memory for an hour.
    let mut shown = new.clone();
    shown.history.automatic = Vec::new();
    let shown = Arc::new(shown);
    for (kind, detail) in actions {
        let reason = if detail.is_empty() {
            home.clone()
        } else {
            format!("{home}: {detail}")
        };
        txn.emit(kind, AnyRecord::Saves(shown.clone()), &reason);
    }
}

fn actions(old: &Saves, new: &Saves) -> Vec<(EventKind, String)> {
    let mut actions = Vec::new();
    if let (None, Some(save)) = (&old.requests.revert_to, &new.requests.revert_to) {
        actions.push((
            EventKind::HomeRevertRequested,
            format!("to the save of {}", Time::from(save.at)),
        ));
    } else if new.is_requested() && new.requests.requested > old.requests.requested {
        let added = new.requests.names.get(old.requests.names.len());
        let purpose = added.map(|name| format!("for snapshot {name}"));
        actions.push((EventKind::HomeSaveRequested, purpose.unwrap_or_default()));
    }
    if let Some(save) = &new.history.latest
        && old.history.latest.as_ref() != Some(save)
    {
        if old.kept().any(|earlier| earlier == save) {
            actions.push((
                EventKind::HomeReverted,
                format!("to the save of {}", Time::from(save.at)),
            ));
        } else {
            actions.push((EventKind::HomeSaved, String::new()));
        }
    }
    for snapshot in snapshots_only_in(new, old) {
        actions.push((EventKind::HomeSnapshotCreated, snapshot.name.to_string()));
    }
    for snapshot in snapshots_only_in(old, new) {
        actions.push((EventKind::HomeSnapshotDeleted, snapshot.name.to_string()));
    }
    if new.writer != old.writer {
        actions.push((
            EventKind::HomeMoved,
            format!("from agent {} to {}", old.writer, new.writer),
        ));
    }
    // The error itself is in the record. It can name files, which the audit log should not.
    for (agent, error) in &new.jobs.errors {
        if old.jobs.errors.get(agent) != Some(error) {
            actions.push((EventKind::HomeJobFailed, format!("on agent {agent}")));
        }
    }
    actions
}

fn snapshots_only_in<'a>(saves: &'a Saves, other: &'a Saves) -> impl Iterator<Item = &'a Snapshot> {
    let snapshots = saves.history.snapshots.iter();
    snapshots.filter(|snapshot| !other.history.snapshots.contains(snapshot))
}
