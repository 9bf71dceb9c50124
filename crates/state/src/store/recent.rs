//! Lets equal values share memory.
//!
//! Sessions of one user usually have the same tags and options. These caches return an earlier copy of such a value.
//! They are not part of the state: no result depends on whether two records share a value.

use std::borrow::Borrow;
use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;

use foldhash::quality::FixedState;
use regent_types::{AgentId, TemplateName, UserName};

use crate::record::{Files, Session, SessionHome, SessionOptions, Tags};

/// Number of values in each cache. A new value replaces another one with the same hash, so a cache of this size holds
/// the values of some hundred users.
const SLOTS: usize = 1_024;

/// Values that were used recently.
#[derive(Debug)]
pub(crate) struct Recent<V>(Vec<Option<V>>);

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V: Clone> Recent<V> {
    /// Returns an earlier value that is equal to `value`, or else the result of `new`, which must be equal to it.
    pub(crate) fn share<T: Hash + Eq + ?Sized>(&mut self, value: &T, new: impl FnOnce() -> V) -> V
    where
        V: Borrow<T>,
    {
        if self.0.is_empty() {
            self.0.resize(SLOTS, None);
        }
        #[allow(clippy::cast_possible_truncation)] // only the lower bits are used
        let slot = &mut self.0[FixedState::default().hash_one(value) as usize % SLOTS];
        match slot {
            Some(known) if Borrow::<T>::borrow(known) == value => known.clone(),
            _ => slot.insert(new()).clone(),
        }
    }
}

/// Recent values of the fields that sessions often have in common.
#[derive(Debug, Default)]
pub(crate) struct RecentValues {
    pub(crate) tags: Recent<Tags>,
    pub(crate) options: Recent<Arc<SessionOptions>>,
    users: Recent<UserName>,
    templates: Recent<TemplateName>,
    agents: Recent<AgentId>,
}

impl RecentValues {
    /// Replaces the fields of a decoded session by equal values of earlier ones.
    pub(crate) fn share_fields(&mut self, session: &mut Session) {
        let Session {
            tags,
            options,
            user,
            template,
            agent,
            home,
            ..
        } = session;
        *tags = self.tags.share(&*tags, || tags.clone());
        *options = self.options.share(&**options, || options.clone());
        *user = self.users.share(&*user, || user.clone());
        *template = self.templates.share(&*template, || template.clone());
        if let Some(agent) = agent {
            self.share_agent(agent);
        }
        if let SessionHome::Temporary(_, Files::Requested(agent) | Files::Created(agent)) = home {
            self.share_agent(agent);
        }
    }

    /// Replaces a decoded agent id by an equal one.
    pub(crate) fn share_agent(&mut self, agent: &mut AgentId) {
        *agent = self.agents.share(&*agent, || agent.clone());
    }
}

impl Clone for RecentValues {
    /// Clones of a state start with empty caches. Only the state to which operations are applied needs them.
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Placement;

    #[test]
    fn equal_values_share_memory() {
        let mut recent: Recent<Arc<Placement>> = Recent::default();
        let in_region = |region: usize| Placement {
            region: Some(region.to_string()),
            ..Placement::default()
        };
        let mut share = |value: &Placement| recent.share(value, || Arc::new(value.clone()));
        let first = share(&in_region(1));
        assert!(Arc::ptr_eq(&first, &share(&in_region(1))));
        // More values than slots, so that some replace others.
        for region in 0..2 * SLOTS {
            assert_eq!(*share(&in_region(region)), in_region(region));
        }
    }
}
