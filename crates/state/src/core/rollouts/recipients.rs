//! Changes the state of one agent of a rollout, together with its command and the counts.

use std::sync::Arc;

use regent_types::rollout::RolloutAgentStatus;
use regent_types::{AgentId, Principal, Revision};

use crate::core::commands::{self, NewCommand};
use crate::policy::{self, Permission};
use crate::record::{
    Action, Command, CommandState, CustomPayload, Execution, Payload, Recipient, RecipientState, Rollout,
};
use crate::state::State;
use crate::txn::Txn;

/// Returns the recipients of a rollout with a status.
pub(super) fn with_status(
    state: &State,
    rollout: &Rollout,
    status: RolloutAgentStatus,
) -> Vec<Arc<Recipient>> {
    let recipients = state.recipients_of(rollout, None);
    recipients
        .filter(|recipient| recipient.state.status() == status)
        .cloned()
        .collect()
}

/// Gives an agent its turn. The command fails immediately if the sender has lost the right to send it.
pub(super) fn start(txn: &mut Txn<'_>, rollout: &Rollout, agent: &AgentId) {
    let mut recipient = find(txn.state(), rollout.started, agent).expect("a ready agent has a recipient");
    let command = if let Some(earlier) = command_of(txn.state(), &recipient) {
        commands::requests::queue_again(txn, &earlier)
    } else {
        let new = new_command(txn, rollout, agent);
        commands::queue(txn, new)
    };
    recipient.command = Some(command.id.clone());

    let sender = Principal::User(rollout.sender.clone());
    if policy::owner_may(txn.state(), &sender, Permission::SendCustomAction(agent)) {
        return set(txn, recipient, RecipientState::Running);
    }
    commands::abort(
        txn,
        &command,
        &format!("{sender} is no longer a sender of agent {agent}"),
    );
    set(txn, recipient, RecipientState::Failed { obsolete: None });
}

fn new_command(txn: &mut Txn<'_>, rollout: &Rollout, agent: &AgentId) -> NewCommand {
    let payload = CustomPayload {
        json: arcstr::ArcStr::new(),
        sender: rollout.sender.clone(),
        sender_id: rollout.sender_id,
        execution: Execution {
            limits: rollout.plan.limits,
            ..Execution::default()
        },
        rollout: Some(rollout.name.clone()),
    };
    let action = Action::Custom(rollout.plan.action.clone());
    NewCommand::new(commands::derived_id(txn), agent.clone(), None, action)
        .with(Payload::Custom(Arc::new(payload)))
}

/// Frees the place of a command that has ended, unless that is done.
pub(super) fn command_ended(txn: &mut Txn<'_>, command: &Command) {
    let state = txn.state();
    let Some(rollout) = command.rollout().and_then(|name| state.rollout(name)).cloned() else {
        return;
    };
    let recipient = find(state, rollout.started, &command.agent);
    let Some(recipient) = recipient.filter(|recipient| recipient.state == RecipientState::Running) else {
        return;
    };
    if matches!(command.state, CommandState::Completed { .. }) {
        set(txn, recipient, RecipientState::Completed);
    } else {
        set(txn, recipient, RecipientState::Failed { obsolete: None });
    }
    if command.may_have_started() {
        supersede(txn, &rollout, &command.agent);
    }
}

/// Keeps the older rollouts of the same action away from an agent. This is stored in their recipients, because they can outlive the newer one.
fn supersede(txn: &mut Txn<'_>, newer: &Rollout, agent: &AgentId) {
    for recipient in of_agent(txn.state(), agent) {
        let has_same_action = rollout_of(txn.state(), &recipient).plan.action == newer.plan.action;
        if recipient.started < newer.started && has_same_action {
            make_obsolete(
                txn,
                recipient,
                &format!("the newer rollout {} has reached it", newer.name),
            );
        }
    }
}

/// Skips an agent that was deleted, and frees the place of one that has become unavailable before its command has started.
pub(super) fn agent_changed(txn: &mut Txn<'_>, id: &AgentId) {
    let agent = txn.state().agent(id).cloned();
    for recipient in of_agent(txn.state(), id) {
        let Some(agent) = &agent else {
            make_obsolete(txn, recipient, "the agent was deleted");
            continue;
        };
        if let Some(why) = agent.unavailability()
            && recipient.state == RecipientState::Running
        {
            withdraw_if_unstarted(txn, &recipient, &format!("the agent is {why}"));
        }
    }
}

fn make_obsolete(txn: &mut Txn<'_>, recipient: Recipient, reason: &str) {
    let state = match recipient.state {
        RecipientState::Waiting => RecipientState::Skipped(reason.into()),
        RecipientState::Failed { .. } => RecipientState::Failed {
            obsolete: Some(reason.into()),
        },
        RecipientState::Running | RecipientState::Completed | RecipientState::Skipped(_) => return,
    };
    set(txn, recipient, state);
}

/// Cancels the open command of a recipient unless it may have started. The agent then waits for another turn.
pub(super) fn withdraw_if_unstarted(txn: &mut Txn<'_>, recipient: &Recipient, why: &str) {
    let Some(command) = command_of(txn.state(), recipient) else {
        return;
    };
    if command.state.is_final() || command.may_have_started() {
        return;
    }
    let cancelled = commands::cancelled(txn, &format!("withdrawn before it started: {why}"));
    commands::finish(txn, &command, cancelled);
    set(txn, recipient.clone(), RecipientState::Waiting);
}

/// Stores the new state of a recipient, and the counts of its rollout.
pub(super) fn set(txn: &mut Txn<'_>, mut recipient: Recipient, state: RecipientState) {
    let mut rollout = rollout_of(txn.state(), &recipient).clone();
    *rollout.counts.of(&recipient.state) -= 1;
    *rollout.counts.of(&state) += 1;
    recipient.state = state;
    txn.put_without_event(recipient);
    txn.put_without_event(rollout);
}

pub(super) fn command_of(state: &State, recipient: &Recipient) -> Option<Arc<Command>> {
    state.command(recipient.command.as_ref()?).cloned()
}

fn find(state: &State, started: Revision, agent: &AgentId) -> Option<Recipient> {
    let recipient = state.recipients().get(&(started, Some(agent.clone())))?;
    Some(Recipient::clone(recipient))
}

/// Returns the recipients of an agent that [can run](RecipientState::can_run).
fn of_agent(state: &State, agent: &AgentId) -> Vec<Recipient> {
    let rollouts = state.index.rollouts.of_agent(agent);
    rollouts
        .filter_map(|(started, _)| find(state, started, agent))
        .collect()
}

fn rollout_of<'a>(state: &'a State, recipient: &Recipient) -> &'a Rollout {
    let name = state.index.rollouts.names.get(&recipient.started);
    name.and_then(|name| state.rollout(name))
        .expect("a recipient is removed with its rollout")
}
