//! Lets equal values share memory.
//!
//! Each decoded record has its own copy of everything. But a record mostly equals its previous version, and sessions of one user
//! usually have the same tags and options. No result depends on whether two records share a value.

use std::borrow::Borrow;
use std::hash::{BuildHasher as _, Hash};
use std::sync::Arc;

use foldhash::quality::FixedState;
use regent_types::{AgentId, SessionName, TemplateName, UserName};

use super::tables::{AnyRecord, Tables};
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
    tags: Recent<Tags>,
    options: Recent<Arc<SessionOptions>>,
    sessions: Recent<SessionName>,
    users: Recent<UserName>,
    templates: Recent<TemplateName>,
    agents: Recent<AgentId>,
}

impl RecentValues {
    /// Replaces the fields of a decoded record by equal values of earlier ones.
    pub(crate) fn share(&mut self, record: &mut AnyRecord) {
        match record {
            AnyRecord::Session(session) => self.share_fields(Arc::make_mut(session)),
            AnyRecord::Command(command) => {
                let command = Arc::make_mut(command);
                self.share_agent(&mut command.agent);
                if let Some(name) = &mut command.session {
                    *name = self.sessions.share(&*name, || name.clone());
                }
            }
            _ => {}
        }
    }

    fn share_fields(&mut self, session: &mut Session) {
        let Session {
            name,
            tags,
            options,
            user,
            template,
            agent,
            home,
            ..
        } = session;
        *name = self.sessions.share(&*name, || name.clone());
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

    fn share_agent(&mut self, agent: &mut AgentId) {
        *agent = self.agents.share(&*agent, || agent.clone());
    }
}

impl Clone for RecentValues {
    /// Clones of a state start with empty caches. Only the state that installs change sets needs them.
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// Replaces the fields of a decoded record by equal ones of its current version.
pub(crate) fn share_with_current(tables: &Tables, record: &mut AnyRecord) {
    match record {
        AnyRecord::Session(session) => share_session(tables, session),
        AnyRecord::Command(command) => {
            let current = tables.command(&command.id);
            if let Some(current) = current.filter(|current| *current == command) {
                *command = current.clone();
                return;
            }
            let command = Arc::make_mut(command);
            if let Some(current) = current {
                command.id = current.id.clone();
                if let (Some(custom), Some(current)) = (command.custom_mut(), current.custom()) {
                    share_if_equal(&mut custom.json, &current.json);
                }
            }
            if let Some(name) = &mut command.session
                && let Some(session) = tables.session(name)
            {
                *name = session.name.clone();
            }
        }
        _ => {}
    }
}

/// Like [`share_with_current`], for a session.
pub(crate) fn share_session(tables: &Tables, session: &mut Arc<Session>) {
    let Some(current) = tables.session(&session.name) else {
        return;
    };
    let session = Arc::make_mut(session);
    session.name = current.name.clone();
    share_if_equal(&mut session.manifest.text, &current.manifest.text);
    share_if_equal(&mut session.tags, &current.tags);
    share_if_equal(&mut session.options, &current.options);
    share_if_equal(&mut session.history, &current.history);
    share_if_equal(&mut session.url, &current.url);
    share_if_equal(&mut session.metadata, &current.metadata);
}

fn share_if_equal<T: Clone + PartialEq>(value: &mut T, other: &T) {
    if value == other {
        *value = other.clone();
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
