//! Index of the large payloads and results of commands, by their senders.

use imbl::{OrdMap, OrdSet};
use regent_types::{CommandId, UserId};

use super::drop_from_set;
use crate::record::{Command, Timestamp};

/// Bytes of texts up to which a command does not count. Removing them would free less than the rest of its record.
pub(crate) const SMALL_BYTES: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Texts {
    pub(crate) open: Sizes,
    pub(crate) ended: Sizes,
    /// Ended commands of each sender, by their end.
    pub(crate) ended_of: OrdMap<UserId, OrdSet<(Timestamp, CommandId)>>,
}

/// Sums of bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub(crate) total: u64,
    of_sender: OrdMap<UserId, u64>,
    pub(crate) by_size: OrdSet<(u64, UserId)>,
}

impl Texts {
    pub(super) fn change(&mut self, old: Option<&Command>, new: Option<&Command>) {
        let key = |command: &Command| (counted(command), command.state.ended_at());
        if old.map(key) == new.map(key) {
            return;
        }
        if let Some(old) = old {
            self.remove(old);
        }
        if let Some(new) = new {
            self.add(new);
        }
    }

    fn add(&mut self, command: &Command) {
        let Some((sender, bytes)) = counted(command) else {
            return;
        };
        if let Some(at) = command.state.ended_at() {
            self.ended.change(sender, |sum| sum + bytes);
            self.ended_of
                .entry(sender)
                .or_default()
                .insert((at, command.id.clone()));
        } else {
            self.open.change(sender, |sum| sum + bytes);
        }
    }

    fn remove(&mut self, command: &Command) {
        let Some((sender, bytes)) = counted(command) else {
            return;
        };
        if let Some(at) = command.state.ended_at() {
            self.ended.change(sender, |sum| sum - bytes);
            drop_from_set(&mut self.ended_of, &sender, &(at, command.id.clone()));
        } else {
            self.open.change(sender, |sum| sum - bytes);
        }
    }
}

impl Sizes {
    pub(crate) fn of(&self, sender: UserId) -> u64 {
        self.of_sender.get(&sender).copied().unwrap_or(0)
    }

    fn change(&mut self, sender: UserId, change: impl Fn(u64) -> u64) {
        self.total = change(self.total);
        let before = self.of_sender.remove(&sender).unwrap_or(0);
        self.by_size.remove(&(before, sender));
        let after = change(before);
        if after > 0 {
            self.of_sender.insert(sender, after);
            self.by_size.insert((after, sender));
        }
    }
}

/// Returns the sender and the bytes of a command with large texts.
fn counted(command: &Command) -> Option<(UserId, u64)> {
    let sender = command.custom()?.sender_id;
    let bytes = command.text_bytes();
    (bytes > SMALL_BYTES).then_some((sender, bytes as u64))
}
