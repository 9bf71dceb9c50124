//! Builds the two indexes that contain ended commands while a snapshot is loaded.
//!
//! A snapshot lists commands by id, which is a random order for these indexes, so each insertion would miss the processor's
//! cache several times. The entries are therefore collected, sorted by integers, and inserted in order.

#![allow(clippy::disallowed_types)] // the hash map is never iterated

use std::collections::HashMap;
use std::sync::Arc;

use regent_types::{CommandId, SessionName};

use crate::record::{Command, Timestamp};
use crate::store::index::{Indexes, QueuePosition};

/// Index entries that are not inserted yet.
#[derive(Debug, Default)]
pub(super) struct CommandIndexBuilder {
    /// Position of each session in the snapshot, which lists them by name.
    ranks: HashMap<SessionName, usize>,
    /// Entries with the rank of their session.
    by_session: Vec<(usize, (SessionName, QueuePosition), CommandId)>,
    by_position: Vec<(QueuePosition, Arc<Command>)>,
    ended: Vec<(Timestamp, CommandId)>,
}

impl CommandIndexBuilder {
    /// Adds a command, and makes it share the name of its session in memory. `sessions` is only read for the first command.
    pub(super) fn add<'a>(
        &mut self,
        record: &mut Arc<Command>,
        sessions: impl Iterator<Item = &'a SessionName>,
        index: &mut Indexes,
    ) {
        if self.ranks.is_empty() {
            self.ranks = sessions.cloned().zip(0..).collect();
        }
        let command = Arc::make_mut(record);
        if let Some(name) = &mut command.session {
            let mut rank = usize::MAX;
            if let Some((same, found)) = self.ranks.get_key_value(name) {
                *name = same.clone();
                rank = *found;
            }
            self.by_session
                .push((rank, (name.clone(), command.seq), command.id.clone()));
        }
        index.change_sent_command(None, Some(command));
        index.change_open_command(None, Some(command));
        self.ended
            .extend(command.kept_until().map(|at| (at, command.id.clone())));
        self.by_position.push((record.seq, record.clone()));
    }

    /// Inserts the collected entries. Their order affects only the speed.
    pub(super) fn finish(mut self, index: &mut Indexes) {
        self.by_session.sort_unstable_by_key(|(rank, ..)| *rank);
        self.by_position.sort_unstable_by_key(|(position, _)| *position);
        self.ended.sort_unstable_by_key(|(at, _)| *at);
        index
            .by_session
            .extend(self.by_session.into_iter().map(|(_, key, id)| (key, id)));
        index.by_position.extend(self.by_position);
        index.ended_commands.extend(self.ended);
    }
}
