//! Requests of senders and operators about rollouts: start, cancel, retry and delete. Each changes all recipients in one set.

use std::sync::Arc;

use regent_types::rollout::{RolloutAgentStatus, RolloutStatus};
use regent_types::{AgentId, RolloutName, UserId};
use serde::{Deserialize, Serialize};

use super::{recipients, set_state};
use crate::core::commands::{self, execution};
use crate::limits::{MAX_ROLLOUT_AGENTS, MAX_ROLLOUT_BYTES_EACH, MAX_ROLLOUTS_EACH, ROLLOUT_AGENT_BYTES};
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{
    Action, AgentSelector, Command, Recipient, RecipientCounts, RecipientState, Rollout, RolloutPlan,
    RolloutState, StopCause,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Arguments of [`Operation::StartRollout`](crate::Operation::StartRollout).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct StartRollout {
    pub name: RolloutName,
    pub plan: Arc<RolloutPlan>,
}

/// Starts a rollout, or returns the one that the sender has started with this name and content.
pub(crate) fn start(txn: &mut Txn<'_>, op: &StartRollout) -> Applied {
    let sender = commands::requests::sender(txn)?;
    check_plan(&op.plan)?;
    if let Some(existing) = txn.state().rollout(&op.name) {
        check_attach(txn.state(), existing, sender.id, &op.plan)?;
        return Ok(existing.clone().into());
    }
    let agents = select(txn, &op.plan.selector)?;
    commands::requests::check_sender_limits(txn, sender.id, &sender.name, op.plan.payload.len())?;

    let rollout = Rollout {
        name: op.name.clone(),
        started: txn.revision(),
        sender: sender.name.clone(),
        sender_id: sender.id,
        plan: op.plan.clone(),
        state: RolloutState::Running,
        counts: RecipientCounts {
            waiting: u32::try_from(agents.len()).expect("the number of agents has a limit"),
            ..RecipientCounts::default()
        },
        created_at: txn.now(),
        expires_at: txn.now().after(op.plan.expires_ms),
        changed: txn.revision(),
    };
    for evicted in to_evict(txn.state(), &rollout)? {
        remove(txn, &evicted);
    }
    let rollout = txn.put(EventKind::RolloutCreated, rollout);
    for agent in agents {
        txn.put_without_event(Recipient {
            started: rollout.started,
            agent,
            state: RecipientState::Waiting,
            command: None,
        });
    }
    Ok(Outcome::upserted(rollout, true))
}

/// Rejects a request with the name of an existing rollout, unless that one gives the true answer to it.
fn check_attach(
    state: &State,
    existing: &Rollout,
    sender: UserId,
    plan: &RolloutPlan,
) -> Result<(), Rejection> {
    let name = &existing.name;
    let conflict = |why: String| Err(Rejection::WrongState(why));
    if existing.sender_id != sender {
        return conflict(format!(
            "rollout {name} exists, and has another sender; choose another name"
        ));
    }
    if let Some(field) = existing.plan.first_difference(plan) {
        return conflict(format!(
            "rollout {name} exists with another {field}; repeat the request exactly, or choose another name to send it again"
        ));
    }
    // A CI job that is repeated in order to go back would succeed, and leave the newer version.
    if existing.state.status() == RolloutStatus::Completed
        && let Some(newer) = successor_of(state, existing)
    {
        return conflict(format!(
            "rollout {name} has completed, and rollout {} has sent that action to its agents since; choose another name to send it again",
            newer.name
        ));
    }
    Ok(())
}

/// Returns a newer rollout of the same action that has given a turn to one of the same agents.
fn successor_of<'a>(state: &'a State, older: &Rollout) -> Option<&'a Arc<Rollout>> {
    let is_shared = |recipient: &Arc<Recipient>| {
        let key = (older.started, Some(recipient.agent.clone()));
        recipient.command.is_some() && state.recipients().contains_key(&key)
    };
    let mut newer = state.rollouts_after(older.started);
    newer.find(|newer| {
        newer.plan.action == older.plan.action && state.recipients_of(newer, None).any(is_shared)
    })
}

fn check_plan(plan: &RolloutPlan) -> Result<(), Rejection> {
    if plan.selector == AgentSelector::default() {
        return Err(Rejection::invalid(
            "labels",
            "must have an entry, unless there is a `region`",
        ));
    }
    if !matches!(Action::from(plan.action.to_string()), Action::Custom(_)) {
        return Err(Rejection::invalid(
            "action",
            "must be a custom action, and not one of sessions",
        ));
    }
    if plan.max_parallel == Some(0) {
        return Err(Rejection::invalid("maxParallel", "must be at least 1"));
    }
    commands::requests::check_limits(plan.limits)
}

/// Returns the agents that match, and to which the caller may send.
fn select(txn: &Txn<'_>, selector: &AgentSelector) -> Result<Vec<AgentId>, Rejection> {
    let matching = txn
        .state()
        .agents()
        .values()
        .filter(|agent| selector.matches(agent));
    let permitted = matching.filter(|agent| txn.may(Permission::SendCustomAction(&agent.id)));
    let agents: Vec<_> = permitted.map(|agent| agent.id.clone()).collect();
    let field = if selector.labels.is_empty() {
        "region"
    } else {
        "labels"
    };
    if agents.is_empty() {
        let whose = if txn.has_limits() {
            " that lists you as a sender"
        } else {
            ""
        };
        let message = format!("no agent{whose} matches; `regent agent list` shows labels and regions");
        return Err(Rejection::invalid(field, message));
    }
    if agents.len() > MAX_ROLLOUT_AGENTS {
        let message = format!(
            "{} agents match, and the maximum is {MAX_ROLLOUT_AGENTS}; add a label",
            agents.len()
        );
        return Err(Rejection::invalid(field, message));
    }
    Ok(agents)
}

/// Returns the oldest ended rollouts of a sender that must give way to a new one. Rejects that if open ones leave no room.
fn to_evict(state: &State, new: &Rollout) -> Result<Vec<Arc<Rollout>>, Rejection> {
    let size = |rollout: &Rollout| {
        rollout.plan.payload.len() as u64 + u64::from(rollout.counts.total()) * ROLLOUT_AGENT_BYTES
    };
    let own = of_sender(state, new.sender_id);
    let mut count = own.len() + 1;
    let mut bytes = size(new) + own.iter().map(|rollout| size(rollout)).sum::<u64>();
    let mut ended = own
        .into_iter()
        .filter(|rollout| rollout.state.ended_at().is_some());
    let mut evicted = Vec::new();
    while count > MAX_ROLLOUTS_EACH || bytes > MAX_ROLLOUT_BYTES_EACH {
        let Some(oldest) = ended.next() else {
            return Err(Rejection::Busy(format!(
                "the open rollouts of user {} leave no room for another one; wait for their end, or cancel some",
                new.sender
            )));
        };
        count -= 1;
        bytes -= size(oldest);
        evicted.push(oldest.clone());
    }
    Ok(evicted)
}

/// Returns the rollouts of a user, oldest first.
fn of_sender(state: &State, sender: UserId) -> Vec<&Arc<Rollout>> {
    let names = state.index.rollouts.of_sender(sender);
    names.filter_map(|name| state.rollout(name)).collect()
}

/// Starts no further command, and asks those that run to stop.
pub(crate) fn cancel(txn: &mut Txn<'_>, name: &RolloutName) -> Applied {
    let rollout = find(txn, name)?;
    match rollout.state {
        RolloutState::Running | RolloutState::Halted(_) => {}
        RolloutState::Cancelling(_) => return Ok(rollout.into()),
        RolloutState::Ended(..) => return Err(refusal(&rollout, "cancelled: it has ended")),
    }
    let is_sender = commands::requests::sender(txn).is_ok_and(|user| user.id == rollout.sender_id);
    let cause = if is_sender {
        StopCause::Sender
    } else {
        StopCause::Operator
    };
    set_state(txn, name, RolloutState::Cancelling(cause.to_string().into()));
    for recipient in recipients::with_status(txn.state(), &rollout, RolloutAgentStatus::Running) {
        if let Some(command) = recipients::command_of(txn.state(), &recipient) {
            execution::request_stop(txn, &command, cause);
        }
    }
    current(txn, name)
}

/// Gives the failed agents another turn, and continues with those that have had none.
pub(crate) fn retry(txn: &mut Txn<'_>, name: &RolloutName) -> Applied {
    let rollout = find(txn, name)?;
    if rollout.state.status() == RolloutStatus::Completed {
        return Err(refusal(&rollout, "retried: no agent is left"));
    }
    if matches!(rollout.state, RolloutState::Cancelling(_)) {
        return Err(refusal(
            &rollout,
            "retried yet: wait until its commands have stopped",
        ));
    }
    if !rollout.has_sender(txn.state()) {
        return Err(refusal(
            &rollout,
            "retried: its sender was deleted; start a new one",
        ));
    }
    if rollout.state.ended_at().is_some() {
        let bytes = rollout.plan.payload.len();
        commands::requests::check_sender_limits(txn, rollout.sender_id, &rollout.sender, bytes)?;
    }

    txn.put_without_event(Rollout {
        expires_at: txn.now().after(rollout.plan.expires_ms),
        ..Rollout::clone(&rollout)
    });
    for recipient in recipients::with_status(txn.state(), &rollout, RolloutAgentStatus::Failed) {
        let state = match &recipient.state {
            RecipientState::Failed {
                obsolete: Some(reason),
            } => RecipientState::Skipped(reason.clone()),
            _ => RecipientState::Waiting,
        };
        recipients::set(txn, Recipient::clone(&recipient), state);
    }
    set_state(txn, name, RolloutState::Running);
    current(txn, name)
}

/// Deletes a rollout that has ended, with its commands.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &RolloutName) -> Applied {
    let rollout = find(txn, name)?;
    if rollout.state.ended_at().is_none() {
        return Err(refusal(&rollout, "deleted: cancel it, and wait for its end"));
    }
    remove(txn, &rollout);
    Ok(Outcome::Done)
}

/// Removes an ended rollout. Its commands get no events of their own.
pub(crate) fn remove(txn: &mut Txn<'_>, rollout: &Rollout) {
    let recipients: Vec<_> = txn.state().recipients_of(rollout, None).cloned().collect();
    for recipient in recipients {
        if let Some(id) = &recipient.command {
            txn.remove_without_event::<Command>(id);
        }
        txn.remove_without_event::<Recipient>(&(recipient.started, Some(recipient.agent.clone())));
    }
    txn.remove::<Rollout>(EventKind::RolloutDeleted, &rollout.name, "");
}

/// Returns a rollout that the caller may change.
fn find(txn: &Txn<'_>, name: &RolloutName) -> Result<Arc<Rollout>, Rejection> {
    let rollout = txn.state().require::<Rollout>(name)?;
    txn.authorize(Permission::UseRollout(rollout))?;
    Ok(rollout.clone())
}

fn current(txn: &Txn<'_>, name: &RolloutName) -> Applied {
    Ok(txn.state().require::<Rollout>(name)?.clone().into())
}

fn refusal(rollout: &Rollout, what: &str) -> Rejection {
    let status = rollout.state.status().as_str();
    Rejection::WrongState(format!(
        "rollout {} has the status {status}, and cannot be {what}",
        rollout.name
    ))
}
