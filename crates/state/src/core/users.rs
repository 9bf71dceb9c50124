//! Users, their passwords, roles, groups and quotas.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::{Principal, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::core::{leases, tokens};
use crate::limits::{MAX_LIVE_EACH, MAX_USERS};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::{self, Permission};
use crate::reactions;
use crate::record::{ProviderAccount, Quota, Role, Subject, Usage, User};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

mod audience;
pub(crate) mod record;

/// Arguments of [`Operation::CreateUser`](crate::Operation::CreateUser).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct CreateUser {
    pub name: UserName,
    /// Password hash in PHC format. `None` if the user can only authenticate with tokens.
    pub password_hash: Option<String>,
    pub role: Role,
    pub quota: Quota,
}

/// Creates a user.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateUser) -> Applied {
    txn.authorize(Permission::CreateUser)?;
    check_role(op.role)?;
    if is_generated(&op.name) {
        return Err(Rejection::invalid(
            "username",
            "must not end like a generated name, with `--` and 8 hex digits",
        ));
    }
    txn.state().require_absent::<User>(&op.name)?;
    check_limit(txn.state().users().len(), MAX_USERS, "users")?;
    let user = User {
        name: op.name.clone(),
        id: UserId(txn.revision().0),
        password_hash: op.password_hash.clone(),
        role: op.role,
        groups: BTreeSet::new(),
        quota: op.quota,
        used: Usage::default(),
        created_at: txn.now(),
        changed: txn.revision(),
        account: None,
    };
    Ok(txn.put(EventKind::UserCreated, user).into())
}

/// Returns true for the shape of the names that a first sign-in generates.
pub(crate) fn is_generated(name: &UserName) -> bool {
    let suffix = name.as_str().rsplit_once("--").unwrap_or_default().1;
    suffix.len() == 8 && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Deletes a user with its leases and tokens, and ends its sessions. Its homes are kept for a while.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &UserName) -> Applied {
    txn.authorize(Permission::DeleteUser)?;
    let user = find(txn, name)?;
    let live = user.used.sessions;
    if live > MAX_LIVE_EACH {
        return Err(Rejection::WrongState(format!(
            "user {name} has {live} live sessions; delete some first, until at most {MAX_LIVE_EACH} are left"
        )));
    }
    require_other_admin(txn.state(), &user)?;
    let why = "its user was deleted";
    reactions::user_leaving(txn, &user, why);
    audience::bind(txn, &user);
    reactions::user_deleted(txn, &user, why);
    leases::remove_owner(txn, &Principal::User(name.clone()), why);
    tokens::revoke_all(txn, &Subject::User(name.clone()), |_| true);
    tokens::revoke_join_tokens_of(txn, name);
    txn.remove::<User>(EventKind::UserDeleted, name, "");
    Ok(Outcome::Done)
}

/// Changes a password. Users may change their own, admins all. Revokes the tokens of earlier logins, or all tokens.
pub(crate) fn set_password(txn: &mut Txn<'_>, name: &UserName, hash: &str, revoke_tokens: bool) -> Applied {
    txn.authorize(Permission::SetPassword(name))?;
    let mut user = find(txn, name)?;
    check_has_password(&user)?;
    user.password_hash = Some(hash.to_owned());
    tokens::revoke_all(txn, &Subject::User(name.clone()), |token| {
        revoke_tokens || token.login
    });
    Ok(txn
        .put_with_reason(EventKind::UserUpdated, user, "password changed")
        .into())
}

/// Rejects the user of an identity provider.
pub(crate) fn check_has_password(user: &User) -> Result<(), Rejection> {
    let Some(account) = &user.account else {
        return Ok(());
    };
    Err(Rejection::WrongState(format!(
        "user {} signs in through {} and has no password",
        user.name, account.provider
    )))
}

/// Changes a quota. Existing sessions continue even if they exceed it.
pub(crate) fn set_quota(txn: &mut Txn<'_>, name: &UserName, quota: Quota) -> Applied {
    txn.authorize(Permission::SetQuota)?;
    let mut user = find(txn, name)?;
    user.quota = quota;
    Ok(txn.put(EventKind::UserUpdated, user).into())
}

/// Changes a role. It applies to the existing tokens of the user immediately. For the user of a provider, it is the maximum
/// of what the rules grant.
pub(crate) fn set_role(txn: &mut Txn<'_>, name: &UserName, role: Role) -> Applied {
    txn.authorize(Permission::SetRoleOrGroups)?;
    check_role(role)?;
    let mut user = find(txn, name)?;
    let granted = user.granted_role();
    if let Some(account) = &mut user.account {
        let had_maximum = account.max_role.replace(role).is_some();
        if !had_maximum && !policy::includes(granted, role) {
            return Err(set_by(account, name));
        }
        user.role = policy::limited(granted, Some(role));
        return Ok(update(txn, user, "").into());
    }
    if role != Role::Admin {
        require_other_admin(txn.state(), &user)?;
    }
    Ok(update(txn, User { role, ..user }, "").into())
}

/// Replaces the groups of a user.
pub(crate) fn set_groups(txn: &mut Txn<'_>, name: &UserName, groups: &BTreeSet<String>) -> Applied {
    txn.authorize(Permission::SetRoleOrGroups)?;
    audience::check_groups("groups", groups)?;
    if groups.iter().any(|group| group.contains(':')) {
        let message = "must not contain `:`, which marks the groups of identity providers";
        return Err(Rejection::invalid("groups", message));
    }
    let user = find(txn, name)?;
    let groups = groups.clone();
    if let Some(account) = &user.account {
        return Err(set_by(account, name));
    }
    Ok(update(txn, User { groups, ..user }, "").into())
}

/// Stores a user after a change of role or groups. A former admin loses its agent connections, and the tokens that it has created
/// for other users.
pub(crate) fn update(txn: &mut Txn<'_>, user: User, reason: &str) -> Arc<User> {
    let was_admin = txn
        .state()
        .user(&user.name)
        .is_some_and(|old| old.role == Role::Admin);
    let user = txn.put_with_reason(EventKind::UserUpdated, user, reason);
    if was_admin && user.role != Role::Admin {
        let subject = Subject::User(user.name.clone());
        let own: BTreeSet<_> = txn
            .state()
            .tokens_of(&subject)
            .map(|token| token.id.clone())
            .collect();
        let reason = "the user of its token is no longer an admin";
        tokens::close_connections(txn, &own, reason);
        let made = txn.state().tokens().values().filter(|token| {
            token.subject != subject && token.made_by.as_ref().is_some_and(|parent| own.contains(parent))
        });
        for id in made.map(|token| token.id.clone()).collect::<Vec<_>>() {
            if txn.state().token(&id).is_some() {
                tokens::revoke(txn, &id, reason);
            }
        }
    }
    user
}

fn check_role(role: Role) -> Result<(), Rejection> {
    if role == Role::Agent {
        let message = "must be user, operator or admin; create tokens for agents instead";
        return Err(Rejection::invalid("role", message));
    }
    Ok(())
}

/// Rejects the removal of the last admin. Those of identity providers do not count, because a sign-in can change their role.
pub(crate) fn require_other_admin(state: &State, user: &User) -> Result<(), Rejection> {
    let is_other =
        |other: &Arc<User>| other.role == Role::Admin && other.name != user.name && other.account.is_none();
    if user.role == Role::Admin && !state.users().values().any(is_other) {
        return Err(Rejection::WrongState(format!(
            "user {} is the last admin; create another one first",
            user.name
        )));
    }
    Ok(())
}

fn set_by(account: &ProviderAccount, name: &UserName) -> Rejection {
    Rejection::WrongState(format!(
        "identity provider {} sets the role and groups of user {name}; change its rules or the account there",
        account.provider
    ))
}

fn find(txn: &Txn<'_>, name: &UserName) -> Result<User, Rejection> {
    Ok(User::clone(txn.state().require(name)?))
}
