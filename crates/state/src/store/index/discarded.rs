//! Index of the temporary homes in the trash, in the order in which they give way.

use imbl::{OrdMap, OrdSet};
use regent_types::{AgentId, HomeId, UserId};

use super::drop_from_set;
use crate::record::{Home, Timestamp};

/// Homes by the end of their retention.
type OldestFirst = OrdSet<(Timestamp, HomeId)>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Discarded {
    pub(crate) all: OldestFirst,
    pub(crate) of_user: OrdMap<UserId, OldestFirst>,
    pub(crate) of_agent: OrdMap<AgentId, OldestFirst>,
    /// Sum of the known sizes on each agent. It wraps, so that no reported size can make it depend on the order of changes.
    pub(crate) bytes: OrdMap<AgentId, u64>,
}

impl Discarded {
    pub(super) fn change(&mut self, old: Option<&Home>, new: Option<&Home>) {
        if let Some((home, entry)) = old.and_then(entry_of) {
            self.all.remove(&entry);
            if let Some(user) = &home.user_id {
                drop_from_set(&mut self.of_user, user, &entry);
            }
            if let Some(agent) = home.files.agent() {
                drop_from_set(&mut self.of_agent, agent, &entry);
                self.change_bytes(agent, |sum| sum.wrapping_sub(home.bytes.unwrap_or(0)));
            }
        }
        if let Some((home, entry)) = new.and_then(entry_of) {
            self.all.insert(entry);
            if let Some(user) = home.user_id {
                self.of_user.entry(user).or_default().insert(entry);
            }
            if let Some(agent) = home.files.agent() {
                self.of_agent.entry(agent.clone()).or_default().insert(entry);
                self.change_bytes(agent, |sum| sum.wrapping_add(home.bytes.unwrap_or(0)));
            }
        }
    }

    fn change_bytes(&mut self, agent: &AgentId, change: impl FnOnce(u64) -> u64) {
        let sum = change(self.bytes.remove(agent).unwrap_or(0));
        if sum != 0 {
            self.bytes.insert(agent.clone(), sum);
        }
    }
}

fn entry_of(home: &Home) -> Option<(&Home, (Timestamp, HomeId))> {
    if !home.is_discarded() {
        return None;
    }
    Some((home, (home.kept_until()?, home.id)))
}
