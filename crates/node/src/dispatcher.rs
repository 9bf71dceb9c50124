//! Wakes the agent connections and waiting requests that new events affect.
//!
//! Nodes do not notify each other when a command is queued or a newer connection takes over. Every node applies the same
//! log, so this task finds the affected connections of its own node in the events. A woken connection then decides from
//! the state alone what to do.

use std::collections::BTreeSet;
use std::time::Duration;

use regent_state::record::{CommandState, RenewedBy, Subject};
use regent_state::{AnyRecord, Event, EventKind, State};
use regent_types::{AgentId, CandidateId, LeaseName, Principal};

use crate::agents::registry::ConnectionRegistry;
use crate::agents::work_watch::WorkWatch;
use crate::event_cursor::{EventCursor, NewEvents};
use crate::leases::waiters::LeaseWaiters;
use crate::record_watch::{RecordWatch, Watched};
use crate::replica::Node;

/// Dispatches events for as long as the node runs.
pub async fn run(
    node: Node,
    registry: ConnectionRegistry,
    waiters: LeaseWaiters,
    work: WorkWatch,
    records: RecordWatch,
) {
    let mut applied = node.applied();
    let mut cursor = EventCursor::at_end_of(&node.view().state);
    loop {
        if applied.changed().await.is_err() {
            return;
        }
        let Some(targets) = wake_targets(&mut cursor, &node.view().state, &work) else {
            registry.wake_all();
            waiters.wake_all();
            work.wake_all();
            records.wake_all();
            continue;
        };
        for agent in &targets.agents {
            registry.wake(agent);
        }
        records.wake(&Watched::Any);
        for record in &targets.records {
            records.wake(record);
        }
        for (lease, candidate) in &targets.candidates {
            waiters.wake(lease, candidate);
        }
    }
}

/// Agents, awaited records and lease candidates that new events affect.
#[derive(Default)]
struct WakeTargets {
    agents: BTreeSet<AgentId>,
    records: BTreeSet<Watched>,
    candidates: BTreeSet<(LeaseName, CandidateId)>,
}

/// Returns the agents and candidates affected by new events. Returns `None` if events were missed, or if an event may
/// affect any agent.
fn wake_targets(cursor: &mut EventCursor, state: &State, work: &WorkWatch) -> Option<WakeTargets> {
    let NewEvents::Events(events) = cursor.advance(state) else {
        return None;
    };
    let mut targets = WakeTargets::default();
    let agents = &mut targets.agents;
    for (_, event) in events {
        record_metrics(&event);
        work.changed(&event.record);
        match &event.record {
            AnyRecord::Agent(agent) => {
                agents.insert(agent.id.clone());
            }
            AnyRecord::Command(command) => {
                agents.insert(command.agent.clone());
                targets.records.insert(Watched::Command(command.id.clone()));
                targets
                    .records
                    .extend(command.rollout().cloned().map(Watched::Rollout));
            }
            AnyRecord::Rollout(rollout) => {
                targets.records.insert(Watched::Rollout(rollout.name.clone()));
            }
            AnyRecord::Lease(lease) => {
                if let RenewedBy::Candidacy(id, _) = &lease.renewed_by {
                    targets.candidates.insert((lease.name.clone(), id.clone()));
                }
                agents.extend(agents_of_lease(state, &lease.name, &lease.owner));
            }
            AnyRecord::Candidate(candidate) => {
                let key = (candidate.lease.clone(), candidate.id.clone());
                targets.candidates.insert(key);
                agents.extend(agents_of_lease(state, &candidate.lease, &candidate.owner));
            }
            AnyRecord::Token(token) => match &token.subject {
                Subject::Agent(agent) => {
                    agents.insert(agent.clone());
                }
                // Any agent may have connected with an admin's token.
                Subject::User(_) | Subject::Join(_) => return None,
            },
            AnyRecord::User(_) => return None,
            // Connections and candidates depend on no other table.
            _ => {}
        }
    }
    Some(targets)
}

/// Returns the agents that follow a lease: the one whose leader it names, its holder, and the first candidate.
fn agents_of_lease(state: &State, name: &LeaseName, owner: &Principal) -> impl Iterator<Item = AgentId> {
    let agent = |principal: &Principal| match principal {
        Principal::Agent(agent) => Some(agent.clone()),
        Principal::User(_) => None,
    };
    let holder = agent(owner);
    let first_candidate = state
        .queue_of(name)
        .next()
        .and_then(|candidate| agent(&candidate.owner));
    holder.into_iter().chain(name.agent()).chain(first_candidate)
}

/// Counts events and measures command durations. Every node counts everything that it applies.
fn record_metrics(event: &Event) {
    let to = match &event.record {
        AnyRecord::Session(session) if event.kind == EventKind::SessionState => session.state.as_str(),
        AnyRecord::Command(command) if event.kind == EventKind::CommandStatus => command.state.as_str(),
        _ => "",
    };
    metrics::counter!("regent_events_applied_total", "kind" => event.kind.as_str(), "to" => to).increment(1);
    let AnyRecord::Command(command) = &event.record else {
        return;
    };
    let (stage, started_at, ended_at) = match &command.state {
        CommandState::Acknowledged { .. } if event.kind == EventKind::CommandStatus => {
            ("acknowledged", command.sent_at, command.acknowledged_at)
        }
        CommandState::Completed { .. } if event.kind == EventKind::CommandStatus => {
            ("completed", Some(command.created_at), Some(event.at))
        }
        _ => return,
    };
    if let (Some(started_at), Some(ended_at)) = (started_at, ended_at) {
        let duration = Duration::from_millis(ended_at.0.saturating_sub(started_at.0));
        metrics::histogram!("regent_command_seconds", "stage" => stage).record(duration);
    }
}
