//! Checks the lists of users and groups that grant access to a template, an agent or a session.
//!
//! Invariant: a user inherits nothing from a deleted user of the same name.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::UserName;

use crate::limits::{MAX_AUDIENCE, MAX_GROUP_NAME};
use crate::outcome::Rejection;
use crate::reactions;
use crate::record::{Audience, User};
use crate::state::State;
use crate::txn::Txn;

impl Audience {
    /// Returns it with the ids of the users that exist now. The entry of a deleted user keeps its id from the `old` list, so that
    /// it does not admit the next user of that name.
    pub(crate) fn with_ids(mut self, state: &State, old: Option<&Self>) -> Self {
        for (name, id) in &mut self.users {
            *id = state
                .user(name)
                .map(|user| user.id)
                .or_else(|| *old?.users.get(name)?);
        }
        self
    }

    /// Returns true if its entry of this name means a deleted user, and another user has the name now.
    pub fn excludes_namesake(&self, name: &UserName, state: &State) -> bool {
        let listed = self.users.get(name).copied().flatten();
        listed
            .zip(state.user(name))
            .is_some_and(|(id, user)| id != user.id)
    }

    /// Rejects too many entries and malformed groups. The arguments name the two fields in the request.
    pub(crate) fn check(&self, users: &str, groups: &str) -> Result<(), Rejection> {
        if self.users.len() > MAX_AUDIENCE {
            let message = format!("must have at most {MAX_AUDIENCE} users; use a group");
            return Err(Rejection::invalid(users, message));
        }
        check_groups(groups, &self.groups)
    }
}

/// Gives the id of a user to the entries that were listed before it existed. Call it before the user is deleted.
pub(super) fn bind(txn: &mut Txn<'_>, user: &User) {
    let bound = |list: Option<&Audience>| {
        let mut list = list
            .filter(|list| list.users.get(&user.name) == Some(&None))?
            .clone();
        list.users.insert(user.name.clone(), Some(user.id));
        Some(list)
    };
    reactions::change_audiences(txn, bound);
    for (_, mut agent) in txn.state().agents().clone() {
        let allowed = bound(agent.allowed.as_deref());
        let senders = bound(agent.senders.as_deref());
        if allowed.is_none() && senders.is_none() {
            continue;
        }
        let changed = Arc::make_mut(&mut agent);
        changed.allowed = allowed.map(Arc::new).or(changed.allowed.take());
        changed.senders = senders.map(Arc::new).or(changed.senders.take());
        txn.put_without_event(Arc::unwrap_or_clone(agent));
    }
}

/// Rejects too many groups and malformed names.
pub(crate) fn check_groups(field: &str, groups: &BTreeSet<String>) -> Result<(), Rejection> {
    let is_valid =
        |name: &String| (1..=MAX_GROUP_NAME).contains(&name.len()) && !name.contains(char::is_control);
    if groups.len() <= MAX_AUDIENCE && groups.iter().all(is_valid) {
        return Ok(());
    }
    let message = format!(
        "must have at most {MAX_AUDIENCE} groups, each of 1 to {MAX_GROUP_NAME} bytes without control characters"
    );
    Err(Rejection::invalid(field, message))
}
