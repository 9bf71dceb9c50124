//! Hands commands out to the leading connection of their agent.
//!
//! The change set that makes a command deliverable also hands it out ([`after_rule`]): one that creates it, ends the command before it,
//! connects its agent, or ends a cordon. So a command takes two entries of the log, and one commit lies between two commands of a line.
//! Gateways ask for the others ([`sent`]): after a backoff, beyond the limit of a set, and below feature level 3. A gateway sends a
//! frame only when it has installed the set that names its connection.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use regent_types::{AgentId, CommandId, Epoch};

use super::delivery::{self, Overdue};
use super::{LEVEL, execution, failure, finish};
use crate::outcome::{Applied, Outcome};
use crate::policy::Permission;
use crate::reactions;
use crate::record::{Agent, ChangePosition, Command, CommandState, Scheduling, Timestamp};
use crate::state::State;
use crate::store::tables::{AnyKey, AnyRecord, EventKind};
use crate::txn::Txn;

/// Maximum number of commands that [`State::deliverable`] returns, and that one change set hands out.
pub const MAX_DELIVERABLE: usize = 64;

impl State {
    /// Returns the commands to hand out to the agent's leading connection now, in queue order. These are the first commands of
    /// each line that are not handed out, or were sent over an earlier connection.
    ///
    /// Returns at most [`MAX_DELIVERABLE`], and none without a leading connection. The cost depends neither on the number of commands
    /// that the agent is executing, nor on the number of those that wait behind them.
    pub fn deliverable(&self, id: &AgentId, now: u64) -> Vec<Arc<Command>> {
        let Some((agent, leading)) = self.agent(id).and_then(|agent| Some((agent, agent.leading()?))) else {
            return Vec::new();
        };
        let is_due = |command: &&Arc<Command>| self.is_deliverable(command, agent, Timestamp(now));
        let unsent = self.index.commands.unsent_heads.get(id).into_iter();
        let unsent = unsent.flat_map(OrdMap::values).filter_map(|id| self.command(id));
        let mut found: Vec<_> = unsent.filter(is_due).take(MAX_DELIVERABLE).cloned().collect();
        if let Some(out) = self.index.commands.out.get(id) {
            let before = ..(leading.epoch, ChangePosition::default());
            let after = (
                Bound::Excluded((leading.epoch, ChangePosition::LAST)),
                Bound::Unbounded,
            );
            let others = out.range(before).chain(out.range(after));
            let others = others.filter_map(|(_, id)| self.first_in_line(id));
            found.extend(others.filter(is_due).take(MAX_DELIVERABLE).cloned());
        }
        found.sort_unstable_by_key(|command| command.seq);
        found.truncate(MAX_DELIVERABLE);
        found
    }

    /// Returns true if the first command of a line is to be handed out now.
    pub(crate) fn is_deliverable(&self, command: &Command, agent: &Agent, now: Timestamp) -> bool {
        let Some(leading) = agent.leading() else {
            return false;
        };
        let follows_lease = execution::of(self, command).is_some();
        let is_late = matches!(delivery::due(self, command, now), Some(Overdue::Stop(_)));
        if let Some(epoch) = command.connection() {
            // The result may have been lost with the former connection.
            return epoch != leading.epoch && (follows_lease || !is_late);
        }
        let is_cordoned = agent.scheduling != Scheduling::Eligible && command.session.is_none();
        let is_held = follows_lease && (is_cordoned || agent.is_silent);
        !is_held && !is_late && command.backoff().is_some_and(|not_before| not_before <= now)
    }

    /// Returns the time at which the next backoff of the agent's commands ends.
    pub fn next_wakeup(&self, agent: &AgentId) -> Option<u64> {
        let backoffs = self.index.commands.backoffs.get(agent)?;
        let later = backoffs.iter().filter(|(at, _)| *at > self.now);
        later
            .filter(|(_, id)| self.first_in_line(id).is_some())
            .map(|(at, _)| *at)
            .next()
    }

    /// Returns the commands that are handed out to a connection, and have changed after `position`.
    pub fn handed_to(
        &self,
        agent: &AgentId,
        epoch: Epoch,
        position: ChangePosition,
    ) -> impl Iterator<Item = &Arc<Command>> {
        let range = (
            Bound::Excluded((epoch, position)),
            Bound::Included((epoch, ChangePosition::LAST)),
        );
        let out = self.index.commands.out.get(agent).into_iter();
        out.flat_map(move |out| out.range(range))
            .filter_map(|(_, id)| self.command(id))
    }

    /// Returns the commands that are handed out to any connection of an agent, also to a closed one.
    pub(crate) fn commands_out(&self, agent: &AgentId) -> impl Iterator<Item = &Arc<Command>> {
        let out = self.index.commands.out.get(agent).into_iter();
        out.flat_map(OrdMap::values).filter_map(|id| self.command(id))
    }

    /// Returns the command if it is the first open one of its line.
    fn first_in_line(&self, id: &CommandId) -> Option<&Arc<Command>> {
        let command = self.command(id)?;
        let first = self.head_of_line(&command.agent, command.session.as_ref())?;
        (first.id == command.id).then_some(command)
    }
}

/// Hands out the commands that a rule has made deliverable.
pub(crate) fn after_rule(txn: &mut Txn<'_>) {
    if txn.state().feature_level() < LEVEL {
        return;
    }
    for id in affected(txn) {
        // The hand-out of another command can have changed it.
        if let Some(command) = txn.state().first_in_line(&id).cloned() {
            hand_out(txn, &command);
        }
    }
}

/// Returns the deliverable commands of the lines and agents that this transaction has changed, in queue order.
fn affected(txn: &Txn<'_>) -> Vec<CommandId> {
    let state = txn.state();
    let mut found = BTreeSet::new();
    for (key, old) in txn.written() {
        let changed = match (key, old) {
            (_, Some(AnyRecord::Command(command))) => Some(command),
            (AnyKey::Command(id), _) => state.command(id),
            (AnyKey::Agent(id), _) => {
                let deliverable = state.deliverable(id, txn.now().0).into_iter();
                found.extend(deliverable.map(|command| (command.seq, command.id.clone())));
                None
            }
            _ => None,
        };
        if let Some(changed) = changed
            && let Some(first) = state.head_of_line(&changed.agent, changed.session.as_ref())
            && let Some(agent) = state.agent(&changed.agent)
            && state.is_deliverable(first, agent, txn.now())
        {
            found.insert((first.seq, first.id.clone()));
        }
    }
    found
        .into_iter()
        .take(MAX_DELIVERABLE)
        .map(|(_, id)| id)
        .collect()
}

/// Hands a command out at the request of a gateway. Stale unless the command is as that gateway has seen it.
pub(crate) fn sent(txn: &mut Txn<'_>, id: &CommandId, run: u32, epoch: Epoch, attempt: u32) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let Some(command) = txn.state().command(id).cloned() else {
        return Ok(Outcome::Stale);
    };
    txn.state().require_led_by(&command.agent, epoch)?;
    let is_as_seen = command.run == run && command.attempts.saturating_add(1) == attempt;
    if !is_as_seen || txn.state().first_in_line(id).is_none() {
        return Ok(Outcome::Stale);
    }
    Ok(hand_out(txn, &command).map_or(Outcome::Stale, Outcome::from))
}

/// Hands the first command of a line to the leading connection. Returns `None` unless it is deliverable.
fn hand_out(txn: &mut Txn<'_>, command: &Arc<Command>) -> Option<Arc<Command>> {
    // Its lease can have ended below feature level 3.
    let command = execution::lose_if_orphaned(txn, command);
    let now = txn.now();
    let agent = txn.state().agent(&command.agent)?.clone();
    let epoch = agent.leading()?.epoch;
    if !txn.state().is_deliverable(&command, &agent, now) {
        return None;
    }

    let mut next = Command::clone(&command);
    if execution::of(txn.state(), &command).is_none() {
        next.attempts = next.attempts.saturating_add(1);
    } else if !command.is_out()
        && let Err(refusal) = execution::begin_attempt(txn, &mut next, &agent)
    {
        return Some(finish(txn, &command, failure(txn, &refusal)));
    }
    let ack_ms = delivery::ack_timeout_ms(&agent);
    next.sent_at = Some(now);
    next.state = if let CommandState::Acknowledged { at, .. } = command.state {
        let deadline = delivery::result_deadline(txn, &command);
        CommandState::Acknowledged { epoch, at, deadline }
    } else {
        CommandState::Sent {
            epoch,
            at: now,
            deadline: now.after(ack_ms),
        }
    };
    let command = txn.put(EventKind::CommandStatus, next);
    reactions::command_sent(txn, &command, ack_ms.saturating_add(command.action.timeout_ms()));
    Some(command)
}
