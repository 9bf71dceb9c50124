//! Rollouts: one custom action for many agents, a few at a time.
//!
//! A [`Rollout`] has one [`Recipient`] for each agent that matched at its start. It has no controller: the change set that ends one of its
//! commands also queues the next ([`after_rule`]), and so does one that makes an agent available. The leader's timers continue what exceeds
//! one set. `requests` starts, cancels, retries and deletes rollouts, and `recipients` changes the state of one agent.
//!
//! Invariants:
//! - A command exists only from its agent's turn on, and its place is free only when it has ended. So at most `maxParallel` run.
//! - An agent has at most one open command of all rollouts, and gets those that run in the order of their start.
//! - An agent never gets an action from an older rollout after a newer one has sent it the same action.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::rollout::{RolloutAgentStatus, RolloutStatus};
use regent_types::{AgentId, Revision, RolloutName};

use crate::core::commands::hand_out::MAX_DELIVERABLE;
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::record::{Command, Recipient, Rollout, RolloutEnding, RolloutState, Timestamp};
use crate::state::State;
use crate::store::tables::{AnyKey, EventKind};
use crate::txn::Txn;

mod recipients;
pub(crate) mod record;
pub(crate) mod requests;

impl State {
    /// Returns the rollouts that were started after a revision, oldest first.
    pub fn rollouts_after(&self, started: Revision) -> impl Iterator<Item = &Arc<Rollout>> {
        let later = self
            .index
            .rollouts
            .names
            .range(Revision(started.0.saturating_add(1))..);
        later.filter_map(|(_, name)| self.rollout(name))
    }

    /// Returns the rollouts that were started before a revision, newest first.
    pub fn rollouts_before(&self, started: Revision) -> impl Iterator<Item = &Arc<Rollout>> {
        let earlier = self.index.rollouts.names.range(..started).rev();
        earlier.filter_map(|(_, name)| self.rollout(name))
    }

    /// Returns the recipients of a rollout in the order of their agents, from the first one after `after`.
    pub fn recipients_of<'a>(
        &'a self,
        rollout: &Rollout,
        after: Option<&AgentId>,
    ) -> impl Iterator<Item = &'a Arc<Recipient>> + use<'a> {
        let started = rollout.started;
        let later = self.recipients().range(record::after(started, after.cloned()));
        later
            .map(|(_, recipient)| recipient)
            .take_while(move |recipient| recipient.started == started)
    }

    /// Returns the number of a rollout's agents that wait, and are offline or cordoned.
    pub fn unavailable_in(&self, rollout: &Rollout) -> u32 {
        self.index.rollouts.unavailable_in(rollout.started)
    }

    /// Returns another rollout that an available agent must finish, or get, before this one.
    pub fn rollout_before(&self, recipient: &Recipient) -> Option<&RolloutName> {
        let index = &self.index.rollouts;
        let first = index.first_of(&recipient.agent)?;
        if first == recipient.started {
            return None;
        }
        index.names.get(&first)
    }

    /// Returns the JSON text of a custom command's arguments. Those of a rollout are stored once, in its record.
    pub fn payload_of<'a>(&'a self, command: &'a Command) -> &'a str {
        match command.rollout().and_then(|name| self.rollout(name)) {
            Some(rollout) => &rollout.plan.payload,
            None => command.custom().map_or("", |custom| &custom.json),
        }
    }
}

impl Rollout {
    /// Returns false if the user who has started it was deleted.
    fn has_sender(&self, state: &State) -> bool {
        state
            .user(&self.sender)
            .is_some_and(|user| user.id == self.sender_id)
    }
}

/// Applies the changes that a rule has made to commands and agents, and gives free places to the next agents.
pub(crate) fn after_rule(txn: &mut Txn<'_>) {
    if txn.state().rollouts().is_empty() {
        return;
    }
    record_outcomes(txn);
    let changed_agents = txn.written().filter_map(|(key, _)| match key {
        AnyKey::Agent(id) => Some(id.clone()),
        _ => None,
    });
    for agent in changed_agents.collect::<Vec<_>>() {
        recipients::agent_changed(txn, &agent);
    }
    // More commands than this would not be handed out in the same set.
    let mut turns = MAX_DELIVERABLE;
    for name in affected(txn) {
        while let Some(step) = next_step(txn.state(), &name, txn.now()) {
            if matches!(step, Step::Start(_)) {
                let Some(left) = turns.checked_sub(1) else {
                    break;
                };
                turns = left;
            }
            take(txn, &name, step);
        }
    }
}

/// Ends the recipients of the commands that this transaction has ended.
pub(crate) fn record_outcomes(txn: &mut Txn<'_>) {
    let state = txn.state();
    if state.rollouts().is_empty() {
        return;
    }
    let ended = txn.written().filter_map(|(key, _)| match key {
        AnyKey::Command(id) => state.command(id),
        _ => None,
    });
    let ended = ended.filter(|command| command.rollout().is_some() && command.state.is_final());
    for command in ended.cloned().collect::<Vec<_>>() {
        recipients::command_ended(txn, &command);
    }
}

/// Returns the rollouts that may have a next step after this transaction.
fn affected(txn: &Txn<'_>) -> BTreeSet<RolloutName> {
    let state = txn.state();
    let index = &state.index.rollouts;
    let names = txn.written().filter_map(|(key, _)| match key {
        AnyKey::Rollout(name) => Some(name),
        // An acknowledgement, too: it continues a rollout that exceeds one set without waiting for a timer.
        AnyKey::Command(id) => state.command(id)?.rollout(),
        AnyKey::Agent(agent) | AnyKey::Recipient((_, Some(agent))) => {
            index.names.get(&index.first_of(agent)?)
        }
        _ => None,
    });
    names.cloned().collect()
}

/// Lets a rollout continue for which the leader has found a next step. [`after_rule`] takes the steps.
pub(crate) fn advance(txn: &mut Txn<'_>, name: &RolloutName) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if next_step(txn.state(), name, txn.now()).is_none() {
        return Ok(Outcome::Stale);
    }
    let rollout = Rollout::clone(txn.state().require(name)?);
    txn.put_without_event(rollout);
    Ok(Outcome::Done)
}

/// Halts all rollouts that run.
pub(crate) fn halt_all(txn: &mut Txn<'_>, reason: &str) {
    record_outcomes(txn);
    for (name, rollout) in txn.state().rollouts().clone() {
        if rollout.state == RolloutState::Running {
            take(txn, &name, Step::Halt(reason.to_owned()));
        }
    }
}

/// A change that a rollout is due for.
pub(crate) enum Step {
    /// This agent's turn has come.
    Start(AgentId),
    Halt(String),
    Cancel(String),
    End(RolloutEnding),
}

/// Returns the next step of a rollout, or `None` while it waits.
pub(crate) fn next_step(state: &State, name: &RolloutName, now: Timestamp) -> Option<Step> {
    let rollout = state.rollout(name)?;
    let counts = rollout.counts;
    let is_idle = counts.running == 0;
    let is_expired = rollout.expires_at <= now;
    match &rollout.state {
        RolloutState::Running => {}
        RolloutState::Halted(_) => {
            let is_over = is_idle && (counts.waiting == 0 || is_expired);
            return is_over.then(|| Step::End(ending_of(rollout)));
        }
        RolloutState::Cancelling(reason) => {
            return is_idle.then(|| Step::End(RolloutEnding::Cancelled(reason.clone())));
        }
        RolloutState::Ended(..) => return None,
    }

    let awaited = if is_expired {
        counts.waiting - state.unavailable_in(rollout)
    } else {
        counts.waiting
    };
    if is_idle && awaited == 0 {
        return Some(Step::End(ending_of(rollout)));
    }
    if let Some(max) = rollout.plan.max_failures
        && counts.failed > max
    {
        // Without the number, because commands that run can still raise it.
        let reason = match max {
            0 => "an agent has failed".to_owned(),
            max => format!("the limit of {max} failed agents is exceeded"),
        };
        return Some(Step::Halt(reason));
    }
    if !rollout.has_sender(state) {
        return Some(Step::Cancel(format!("user {} was deleted", rollout.sender)));
    }
    if rollout.plan.max_parallel.is_some_and(|max| counts.running >= max) {
        return None;
    }
    let next = state.index.rollouts.next_ready(rollout.started)?;
    Some(Step::Start(next.clone()))
}

fn ending_of(rollout: &Rollout) -> RolloutEnding {
    let total = rollout.counts.total();
    let reason = match (rollout.counts.failed, rollout.counts.waiting) {
        (0, 0) if rollout.counts.completed == 0 => "all agents were skipped".to_owned(),
        (0, 0) => return RolloutEnding::Completed,
        (failed, 0) => format!("{failed} of {total} agents failed"),
        (0, waiting) => format!("it expired before {waiting} of {total} agents had their turn"),
        (failed, waiting) => {
            format!("{failed} of {total} agents failed, and it expired before {waiting} had their turn")
        }
    };
    RolloutEnding::Failed(reason.into())
}

fn take(txn: &mut Txn<'_>, name: &RolloutName, step: Step) {
    let Some(rollout) = txn.state().rollout(name).cloned() else {
        return;
    };
    let state = match step {
        Step::Start(agent) => return recipients::start(txn, &rollout, &agent),
        Step::Halt(reason) => RolloutState::Halted(reason.into()),
        Step::Cancel(reason) => RolloutState::Cancelling(reason.into()),
        Step::End(ending) => RolloutState::Ended(ending, txn.now()),
    };
    set_state(txn, name, state);
}

/// Changes the state of a rollout. Unless it runs then, it takes back the commands that have not started.
fn set_state(txn: &mut Txn<'_>, name: &RolloutName, state: RolloutState) {
    let Some(old) = txn.state().rollout(name).cloned() else {
        return;
    };
    let status = state.status();
    if status != RolloutStatus::Running {
        let why = format!("rollout {name} is {}", status.as_str());
        for recipient in recipients::with_status(txn.state(), &old, RolloutAgentStatus::Running) {
            recipients::withdraw_if_unstarted(txn, &recipient, &why);
        }
    }
    // Its counts can have changed.
    let mut rollout = Rollout::clone(txn.state().rollout(name).unwrap_or(&old));
    rollout.state = state;
    if status == old.state.status() {
        txn.put(EventKind::RolloutUpdated, rollout);
    } else {
        txn.put(EventKind::RolloutStatus, rollout);
    }
}
