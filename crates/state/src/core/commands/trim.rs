//! Limits the bytes of payloads and results.
//!
//! Ended commands give way: the oldest ones are *trimmed*. They lose their payload and result, and keep their status. Open commands
//! lose nothing, so new ones are refused at their limit.

use std::sync::Arc;

use arcstr::ArcStr;
use regent_types::{AgentId, CommandId, UserId, UserName};

use crate::limits::{
    HISTORY_PART, MAX_ENDED_COMMAND_BYTES, MAX_ENDED_COMMAND_BYTES_EACH, MAX_OPEN_COMMAND_BYTES_EACH,
    MIN_RESULT_RETENTION_MS, RESULT_RESERVE_PART,
};
use crate::outcome::Rejection;
use crate::record::{Command, CommandState, CustomPayload, Payload, Timestamp};
use crate::state::State;
use crate::store::index::texts::SMALL_BYTES;
use crate::txn::Txn;

/// Feature level of [`Payload::Trimmed`].
pub(super) const LEVEL: u32 = 3;

/// Rejects a payload of this size that is to be queued, unless it fits.
pub(super) fn check_room(
    state: &State,
    sender: UserId,
    name: &UserName,
    bytes: usize,
) -> Result<(), Rejection> {
    let of_rollouts: usize = state.index.rollouts.open_payloads(sender).sum();
    if state.index.texts.open.of(sender) + (of_rollouts + bytes) as u64 > MAX_OPEN_COMMAND_BYTES_EACH {
        return Err(Rejection::Busy(format!(
            "the open commands of user {name} have {} MiB of payloads, which is the maximum; wait for their end, or cancel some",
            MAX_OPEN_COMMAND_BYTES_EACH >> 20
        )));
    }
    Ok(())
}

/// Returns the next command to trim. Only senders above their share lose any, so one sender cannot displace the results of others.
pub(crate) fn next(state: &State, now: Timestamp) -> Option<&CommandId> {
    if state.feature_level() < LEVEL {
        return None;
    }
    let texts = &state.index.texts;
    let mut share = MAX_ENDED_COMMAND_BYTES_EACH;
    let total = MAX_ENDED_COMMAND_BYTES.min(state.budget() / HISTORY_PART);
    if texts.ended.total > total {
        share = share.min(total / texts.ended.by_size.len() as u64);
    }
    let largest_first = texts.ended.by_size.iter().rev();
    largest_first
        .take_while(|(bytes, _)| *bytes > share)
        .filter_map(|(_, sender)| texts.ended_of.get(sender)?.get_min())
        .find(|(ended_at, _)| ended_at.plus(MIN_RESULT_RETENTION_MS) <= now)
        .map(|(_, id)| id)
}

/// Trims the ended commands of an agent that was deleted.
pub(crate) fn all_of(txn: &mut Txn<'_>, agent: &AgentId) {
    if txn.state().feature_level() < LEVEL {
        return;
    }
    let ended = txn.state().index.texts.ended_of.clone();
    for (_, id) in ended.values().flatten() {
        if txn
            .state()
            .command(id)
            .is_some_and(|command| command.agent == *agent)
        {
            trim(txn, id);
        }
    }
}

/// Returns why a result cannot be stored. It may take the records beyond their budget, but not without limit.
pub(super) fn refusal_of_result(state: &State, result: &str) -> Option<&'static str> {
    if result.len() <= SMALL_BYTES || state.feature_level() < LEVEL {
        return None;
    }
    let limit = state
        .budget()
        .saturating_add(state.budget() / RESULT_RESERVE_PART);
    (state.bytes() + result.len() as u64 > limit)
        .then_some("the cluster is full, and had no room for the result")
}

/// Removes the payload and the result of an ended custom command. Its status stays, so this is no event.
pub(crate) fn trim(txn: &mut Txn<'_>, id: &CommandId) {
    if let Some(trimmed) = txn.state().command(id).and_then(|command| without_texts(command)) {
        txn.put_without_event(trimmed);
    }
}

/// Returns `None` unless the action is a custom one.
pub(super) fn without_texts(command: &Command) -> Option<Command> {
    let payload = CustomPayload {
        json: ArcStr::new(),
        ..command.custom()?.clone()
    };
    let mut trimmed = Command {
        payload: Payload::Trimmed(Arc::new(payload)),
        ..command.clone()
    };
    if let CommandState::Completed { result, .. } = &mut trimmed.state {
        *result = Box::default();
    }
    Some(trimmed)
}
