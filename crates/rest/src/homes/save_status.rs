//! Describes saves and moves, for the owners of homes and for drains.

use regent_state::record::{self, Agent, MovePhase, Saves};
use regent_state::{SavedHome, State, WAITS_FOR_STORES};
use regent_types::Memory;
use regent_types::agent::DrainStatus;
use regent_types::home::{HomeSaves, Snapshot};

use crate::status::saves::name;

/// Homes that are named in one list.
const MAX_NAMED: usize = 10;

/// Events pass no state, because they must be equal on every node.
pub(crate) fn view(saves: &Saves, state: Option<&State>) -> HomeSaves {
    let snapshots = saves.history.snapshots.iter().map(|one| snapshot(one, state));
    HomeSaves {
        saved_at: saves.restore_point().map(|save| save.at.into()),
        snapshots: snapshots.collect(),
        transfer: transfer(saves),
        saving: saves.is_requested(),
        save_lost: saves.requests.is_lost,
        save_error: if saves.is_requested() {
            saves.jobs.errors.get(&saves.writer)
        } else {
            saves.obstacle()
        }
        .cloned(),
        skipped: Some(saves.history.skipped.clone()).filter(|skipped| !skipped.is_empty()),
        notices: saves.history.notices.clone(),
    }
}

pub(crate) fn snapshot(snapshot: &record::Snapshot, state: Option<&State>) -> Snapshot {
    Snapshot {
        name: snapshot.name.clone(),
        created_at: snapshot.save.at.into(),
        bytes: snapshot.save.bytes,
        exact: snapshot.save.is_exact,
        partial: snapshot.save.is_partial,
        at_risk: state.is_some_and(|state| !state.is_intact(&snapshot.save)),
    }
}

/// Returns the current step of a requested save, a revert or a move.
pub(crate) fn transfer(saves: &Saves) -> Option<String> {
    let is_saving = saves.is_requested() || saves.requests.revert_to.is_some();
    let restores = match &saves.transfer.phase {
        MovePhase::Restoring { target, .. } if !is_saving => Some(target),
        MovePhase::Idle | MovePhase::Restoring { .. } | MovePhase::Restored(_) => None,
    };
    let (verb, agent) = match restores {
        Some(target) => ("restoring", &target.agent),
        None if is_saving || saves.target().is_some() => ("saving", &saves.writer),
        None => return None,
    };
    let total = restores
        .and(saves.history.latest.as_ref())
        .map(|save| format!(" of {}", Memory::rounded(save.bytes)));
    let progress = saves
        .jobs
        .progress
        .as_ref()
        .filter(|(reporter, bytes)| reporter == agent && *bytes > 0);
    let progress =
        progress.map(|(_, bytes)| format!(": {}{}", Memory::rounded(*bytes), total.unwrap_or_default()));
    Some(format!(
        "{verb} the home on agent {agent}{}",
        progress.unwrap_or_default()
    ))
}

/// Returns what the owner of a live session should know about its files.
pub(crate) fn note(state: &State, saves: &Saves) -> Option<String> {
    if state.is_waiting_for_stores(saves.id) {
        return Some(WAITS_FOR_STORES.to_owned());
    }
    let writer = &saves.writer;
    let is_offline = !saves.is_final() && state.agent(writer).is_some_and(|agent| !agent.is_online());
    let transfer = transfer(saves).map(|step| {
        if is_offline {
            format!("its files are on agent {writer}, which is offline")
        } else {
            step
        }
    });
    saves
        .obstacle()
        .cloned()
        .or(transfer)
        .or_else(|| saves.shortfall())
        .or_else(|| state.failed_rescue(saves))
}

/// Returns true if a draining agent has no session, home or running command left.
pub(crate) fn is_drained(state: &State, agent: &Agent) -> bool {
    // An older state lists no idle homes, because they have no reason to move yet.
    let is_current = state.revision() >= agent.changed;
    is_current
        && agent.allocated.live() == 0
        && state.running_command(&agent.id).is_none()
        && state.homes_to_drain(&agent.id).next().is_none()
}

/// Returns the progress of a drain. `state` can be older than `agent`: a follower answers a write before it applies it.
pub(crate) fn drain(state: &State, agent: &Agent) -> DrainStatus {
    let homes: Vec<_> = state.homes_to_drain(&agent.id).collect();
    let describe = |home: &SavedHome| {
        let why = home
            .saves
            .jobs
            .errors
            .get(&agent.id)
            .cloned()
            .or_else(|| note(state, &home.saves))
            // The only possible target may fail to remove the copy of an earlier attempt.
            .or_else(|| home.saves.jobs.errors.values().next().cloned())?;
        Some(format!("{}: {why}", name(&home.record)))
    };
    let stranded = state.stranded_in_drain(&agent.id).map(|one| {
        format!(
            "session {} can start on no other agent now: {}",
            one.session.name, one.reason
        )
    });
    let kept = state.kept_in_drain(&agent.id).map(|one| {
        format!(
            "session {} stays, because it could not start again: {}",
            one.session.name, one.reason
        )
    });
    let running = state.running_command(&agent.id);
    let running = running.map(|command| format!("command {} ({}) is running", command.id, command.action));
    DrainStatus {
        complete: is_drained(state, agent),
        homes: homes.len(),
        unsaved_homes: state.unsaved_homes(&agent.id),
        details: running
            .into_iter()
            .chain(homes.iter().filter_map(describe))
            .chain(kept)
            .chain(stranded)
            .take(MAX_NAMED)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use regent_state::operation::{InitCluster, RegisterAgent};
    use regent_state::record::{Capabilities, Capacity, Scheduling};
    use regent_state::{Caller, Leadership, Meta, Operation, Request};
    use regent_types::{AgentId, ClusterId, NodeId, UserName};

    use super::*;

    fn apply(state: &mut State, operation: Operation) {
        let meta = Meta {
            leadership: Leadership::default(),
            at: 1,
        };
        let request = Request {
            caller: Caller::Node(NodeId(1)),
            idempotency: None,
            operation,
        };
        state.apply(&meta, &request).unwrap();
    }

    /// Regression: `agent drain --wait` returned before any home had moved.
    #[test]
    fn lagging_follower_reports_no_complete_drain() {
        let id = AgentId::new("a").unwrap();
        let init = InitCluster {
            cluster_id: ClusterId::new("c").unwrap(),
            admin: UserName::new("admin").unwrap(),
            password_hash: None,
            token: None,
        };
        let register = RegisterAgent {
            id: id.clone(),
            platform: String::new(),
            region: String::new(),
            capacity: Capacity::default(),
            labels: std::collections::BTreeMap::new(),
            allowed_users: None,
            allowed_groups: None,
            allows_all: false,
            senders: None,
            metadata: "{}".to_owned(),
            capabilities: Capabilities::default(),
        };
        let mut leader = State::new();
        apply(&mut leader, Operation::InitCluster(init));
        apply(&mut leader, Operation::RegisterAgent(register));
        let follower = leader.clone();

        let start_drain = Operation::SetScheduling {
            id: id.clone(),
            scheduling: Scheduling::Draining { deadline: None },
            deadline_ms: None,
        };
        apply(&mut leader, start_drain);

        let agent = leader.agent(&id).unwrap();
        assert!(drain(&leader, agent).complete);
        assert!(!drain(&follower, agent).complete);
    }
}
