//! Links existing users to other accounts, such as after a provider has got a new URL.
//!
//! A user keeps its name and id, and with them its homes, sessions and entries in lists. Invariant: an account has at most one user.

use std::collections::{BTreeMap, BTreeSet};

use regent_types::{ProviderName, UserName};
use serde::{Deserialize, Serialize};

use super::{accounts, sign_out};
use crate::core::users::require_other_admin;
use crate::outcome::{Applied, Outcome, Rejection};
use crate::policy::Permission;
use crate::record::{IdentityProvider, ProviderAccount, User};
use crate::txn::Txn;

/// Arguments of [`Operation::LinkAccounts`](crate::Operation::LinkAccounts).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct LinkAccounts {
    pub provider: ProviderName,
    pub users: LinkedUsers,
    /// New [subject](ProviderAccount::subject). With `None`, each user keeps its own.
    pub subject: Option<String>,
}

/// Selects the users of [`LinkAccounts`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkedUsers {
    /// One user, which may be local.
    One(UserName),
    /// All users of a provider, which may be deleted.
    AllOf(ProviderName),
}

/// Links all selected users or none. Returns the number of those whose account has changed.
pub(crate) fn link(txn: &mut Txn<'_>, op: &LinkAccounts) -> Applied {
    txn.authorize(Permission::ManageProviders)?;
    let state = txn.state();
    let issuer = &state.require::<IdentityProvider>(&op.provider)?.issuer;
    let selected: Vec<&User> = match &op.users {
        LinkedUsers::One(name) => vec![state.require::<User>(name)?],
        LinkedUsers::AllOf(from) => accounts(state, from).map(|(user, _)| user).collect(),
    };
    if selected.is_empty() {
        return Err(Rejection::invalid("from", "names no provider that has users"));
    }
    let is_waiting = |account: &ProviderAccount| account.subject.is_empty() && account.issuer == *issuer;
    if op.subject.is_some()
        && op.users == LinkedUsers::AllOf(op.provider.clone())
        && accounts(state, &op.provider).any(|(_, account)| is_waiting(account))
    {
        return Err(Rejection::WrongState("some users still wait for their accounts, and this would unlink the others again; link single users".to_owned()));
    }
    let ids: BTreeSet<_> = selected.iter().map(|user| user.id).collect();
    let others = || {
        accounts(state, &op.provider)
            .filter(|(user, account)| account.issuer == *issuer && !ids.contains(&user.id))
    };
    let mut by_subject: BTreeMap<_, _> = others()
        .map(|(user, account)| (&account.subject, &user.name))
        .collect();
    let by_name: BTreeMap<_, _> = others()
        .map(|(user, account)| (account.link_name(), &user.name))
        .collect();
    let mut linked = Vec::new();
    for user in selected {
        let name = &user.name;
        let old = user.account.as_ref();
        require_other_admin(state, user)?;
        // At an unrelated provider, the same subject is a stranger.
        let kept = old
            .filter(|old| old.provider == op.provider || old.issuer == *issuer)
            .map(|old| &old.subject);
        let subject = op.subject.as_ref().or(kept).ok_or_else(|| {
            Rejection::invalid(
                "subject",
                "is required for users that are local or of another provider, unless you link them by name",
            )
        })?;
        let mut account = match old {
            Some(old) => ProviderAccount {
                provider: op.provider.clone(),
                issuer: issuer.clone(),
                subject: subject.clone(),
                ..old.clone()
            },
            None => ProviderAccount::new(op.provider.clone(), issuer.clone(), subject.clone()),
        };
        account.claimed_name.get_or_insert_with(|| name.to_string());
        let rival = if subject.is_empty() {
            by_name.get(&account.link_name()).copied()
        } else {
            by_subject.insert(subject, name)
        };
        if let Some(other) = rival {
            return Err(Rejection::WrongState(format!(
                "users {name} and {other} would have the same account; delete one of them first, and assign its homes"
            )));
        }
        if old != Some(&account) {
            let mut user = user.clone();
            user.password_hash = None;
            user.account = Some(account);
            linked.push(user);
        }
    }
    let count = linked.len() as u64;
    let reason = format!("linked to an account of {issuer}");
    for user in linked {
        sign_out(txn, user, &reason);
    }
    Ok(Outcome::Count(count))
}
