//! Applies the events of the core to sessions, homes, templates and secrets.
//!
//! The core knows none of those. It calls the functions of this file, in its own [`Txn`], so a cause and its effects are one
//! change set. Each names what has happened; a `check_` can reject a request before anything changes.

use std::sync::Arc;

use regent_types::{AgentId, CommandId, SessionName};

use crate::core::agents::connections;
use crate::core::commands;
use crate::core::commands::delivery::OutcomeDetails;
use crate::limits::cut;
use crate::outcome::Rejection;
use crate::record::{Agent, Audience, Command, Scheduling, SecretOwner, SessionState, User};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::{Turn, Txn};
use crate::workloads::sessions::exclusive::PreviousAgent;
use crate::workloads::sessions::loss_policy::may_be_restored;
use crate::workloads::sessions::reported::ReportedSession;
use crate::workloads::sessions::requests::{Ending, stop_live};
use crate::workloads::sessions::{self, hosts, sync};
use crate::workloads::{homes, secrets, templates};

// Commands.

pub(crate) use crate::workloads::sessions::actions::{
    address as address_session, request as action_requested,
};
pub(crate) use crate::workloads::sessions::commands::{
    cancelled as command_cancelled, failed as command_failed, is_wanted, may_cancel as check_cancel,
    may_retry as check_retry, rerun as command_rerun, resending as command_unanswered,
    retrying as command_retried, sent as command_sent, waiting as command_waits,
};

pub(crate) fn has_session(state: &State, name: &SessionName) -> bool {
    state.session(name).is_some()
}

/// Returns true if a session waits for the outcome of the command.
pub(crate) fn is_awaited(state: &State, command: &Command) -> bool {
    sessions::commands::waiting_session(state, command).is_some()
}

pub(crate) fn command_completed(
    txn: &mut Txn<'_>,
    command: &Command,
    url: Option<&str>,
    metadata: Option<&str>,
    details: &OutcomeDetails,
) {
    sessions::commands::completed(
        txn,
        command,
        url,
        metadata,
        details.waits_for.as_deref(),
        details.home_bytes,
    );
}

/// Ends a failed start whose session can go on with another agent or a new home. Returns `None` for each other failure.
pub(crate) fn start_failed_here(
    txn: &mut Txn<'_>,
    command: &Command,
    error: &str,
    details: &OutcomeDetails,
) -> Option<Arc<Command>> {
    if let Some(session) = hosts::blocked_by_machine(txn.state(), command) {
        let command = commands::finish(txn, command, commands::failure(txn, error));
        hosts::leave_unhealthy(txn, &session, &command.agent);
        return Some(command);
    }
    if !details.is_home_missing {
        return None;
    }
    let session = hosts::may_replace_home(txn.state(), command)?;
    let command = commands::finish(txn, command, commands::failure(txn, error));
    hosts::replace_home(txn, &session, &command.agent);
    Some(command)
}

// Agents and their leases.

pub(crate) use crate::workloads::homes::continue_deletions as agent_deleted;
pub(crate) use crate::workloads::homes::saves::moves::agent_returned;
pub(crate) use crate::workloads::sessions::hosts::{
    announce_drain as agent_scheduling_changed, revoke_lease as host_lease_revoked,
};
pub(crate) use crate::workloads::sessions::sync::agent_offline as agent_has_no_leader;

/// All that an agent runs, as it reports that when it connects.
pub(crate) type Inventory = Vec<ReportedSession>;

pub(crate) fn agent_leads(txn: &mut Txn<'_>, id: &AgentId, inventory: Option<&Inventory>, seed: &CommandId) {
    sync::agent_connected(txn, id, inventory.map(Vec::as_slice), seed);
    homes::continue_deletions(txn, id);
}

/// Returns true if an agent has a home, or a copy of one.
pub(crate) fn has_files_on(state: &State, id: &AgentId) -> bool {
    state.homes_of_agent(id).next().is_some() || state.saved_homes_on(id).next().is_some()
}

/// Returns a session that may be running, because its start command was sent.
pub(crate) fn running_session(state: &State, agent: &AgentId) -> Option<SessionName> {
    let mut sessions = state.sessions_of_agent(agent);
    sessions
        .find(|s| {
            !s.state.is_final()
                && !matches!(
                    s.state,
                    SessionState::Pending { .. } | SessionState::Restoring { .. }
                )
        })
        .map(|s| s.name.clone())
}

/// Rejects a deadline that would stop a program which could start nowhere else until an operator installs something.
pub(crate) fn check_drain_deadline(state: &State, id: &AgentId) -> Result<(), Rejection> {
    let mut stranded = state.stranded_by_drift(id);
    stranded.retain(|one| one.session.state.sleep().is_none() && !one.session.state.is_ending());
    let Some(first) = stranded.first() else {
        return Ok(());
    };
    Err(Rejection::WrongState(cut(format!(
        "nothing was stopped, because {} could start on no other agent. Install what those lack, or hibernate first. Obstacles: {}",
        first.summary(stranded.len()),
        first.reason
    ))))
}

/// Rejects the deletion of an agent with live sessions or with homes, unless it is forced.
pub(crate) fn check_agent_deletion(state: &State, agent: &Agent, force: bool) -> Result<(), Rejection> {
    if force {
        return Ok(());
    }
    match agent.allocated.live() {
        0 => homes::require_no_homes(state, &agent.id),
        live => Err(Rejection::WrongState(format!(
            "agent {} has {live} live sessions; drain it first, or use --force to lose them",
            agent.id
        ))),
    }
}

/// Moves or gives up the sessions of an agent that is about to be deleted. Returns false if some are left for the next operation.
pub(crate) fn agent_lost(txn: &mut Txn<'_>, mut agent: Agent) -> bool {
    let id = agent.id.clone();
    let state = txn.state();
    let can_move = agent.allocated.live() > 0
        && state.sessions_of_agent(&id).any(|session| {
            session.options.is_movable() || session.state.is_restoring() || may_be_restored(state, session)
        });
    // Its sessions must not be placed on it again, and no others between two operations.
    let takes_several = !Turn::new(txn).fits(agent.allocated.live() as usize);
    if (can_move || takes_several) && agent.scheduling == Scheduling::Eligible {
        agent.scheduling = Scheduling::Cordoned;
        txn.put(EventKind::AgentScheduling, agent);
    }
    if hosts::give_up_some(txn, &id, "was deleted") {
        return false;
    }
    hosts::give_up(txn, &id, "was deleted");
    true
}

/// Starts the exclusive sessions of expired leases `host/{id}` again. `has_failed` is false for a lease that was revoked.
pub(crate) fn host_leases_expired(txn: &mut Txn<'_>, expired: &[(AgentId, bool)]) {
    for (id, has_failed) in expired {
        let reason = format!("agent {id} did not renew its host lease in time");
        // A dead machine would count as online until its heartbeat timeout, and get its sessions back.
        if hosts::unassign_exclusive(txn, id, &reason) && *has_failed {
            let connections = txn.state().agent(id).map(|agent| agent.connections.clone());
            for (replica, connection) in connections.unwrap_or_default() {
                let why = "its host lease expired";
                connections::drop_connection(
                    txn,
                    id,
                    &replica,
                    connection.epoch,
                    EventKind::LeaseReleased,
                    why,
                );
            }
        }
    }
    for (id, has_failed) in expired {
        hosts::complete_stops(txn, id);
        let is_announced = txn.state().agent(id).is_some_and(|agent| agent.is_shutting_down);
        let may_leave = *has_failed && !is_announced && !txn.state().replacement_is_paused();
        let previous_agent = if may_leave {
            PreviousAgent::MayLeave
        } else {
            PreviousAgent::Await
        };
        hosts::place_exclusive(txn, id, previous_agent);
    }
}

// Users and the cluster.

/// Stops the sessions of a user who is about to be deleted.
pub(crate) fn user_leaving(txn: &mut Txn<'_>, user: &User, why: &str) {
    let sessions = txn.state().sessions_of_user(&user.name);
    let live: Vec<_> = sessions
        .filter(|session| !session.state.is_ending())
        .cloned()
        .collect();
    for session in live {
        let command = commands::derived_id(txn);
        stop_live(txn, &session, &command, Ending::Keep, why);
    }
}

pub(crate) fn user_deleted(txn: &mut Txn<'_>, user: &User, why: &str) {
    sessions::homes::orphan(txn, user);
    sessions::origins::release_all(txn, user.id);
    secrets::delete_all(txn, &SecretOwner::User(user.id, user.name.clone()), why);
}

/// Returns the lists of users outside the core that must never admit a new user by her name.
pub(crate) fn audiences(state: &State) -> impl Iterator<Item = &Audience> {
    let templates = state.templates().values();
    templates.filter_map(|template| template.settings.allowed.as_ref())
}

/// Replaces each of the [`audiences`] for which `change` returns another one.
pub(crate) fn change_audiences(txn: &mut Txn<'_>, change: impl Fn(Option<&Audience>) -> Option<Audience>) {
    for (_, mut template) in txn.state().templates().clone() {
        if let Some(list) = change(template.settings.allowed.as_ref()) {
            Arc::make_mut(&mut template).settings.allowed = Some(list);
            txn.put_without_event(Arc::unwrap_or_clone(template));
        }
    }
}

pub(crate) fn cluster_created(txn: &mut Txn<'_>) {
    for template in templates::builtin::templates(txn.now()) {
        txn.put(EventKind::TemplateApplied, template);
    }
}
