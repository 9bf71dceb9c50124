//! Users, their passwords and quotas.

use regent_types::{Principal, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_LIVE_EACH, MAX_USERS};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::record::{Quota, Role, Subject, Usage, User, UserFields};
use crate::sessions::requests::stop_live;
use crate::store::tables::EventKind;
use crate::store::txn::Txn;
use crate::{commands, leases, tokens};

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
    pub optional: UserFields,
}

/// Creates a user.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateUser) -> Applied {
    txn.authorize(Permission::CreateUser)?;
    if op.role == Role::Agent {
        let message = "must be user, operator or admin; create tokens for agents instead";
        return Err(Rejection::invalid("role", message));
    }
    txn.state().require_absent::<User>(&op.name)?;
    check_limit(txn.state().users().len(), MAX_USERS, "users")?;
    let user = User {
        name: op.name.clone(),
        id: UserId(txn.revision().0),
        password_hash: op.password_hash.clone(),
        role: op.role,
        quota: op.quota,
        used: Usage::default(),
        created_at: txn.now(),
        changed: txn.revision(),
        optional: op.optional.clone(),
    };
    Ok(txn.put(EventKind::UserCreated, user).into())
}

/// Deletes a user with its leases and tokens, and stops its sessions.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &UserName) -> Applied {
    txn.authorize(Permission::DeleteUser)?;
    let user = find(txn, name)?;
    let live = user.used.sessions;
    if live > MAX_LIVE_EACH {
        return Err(Rejection::WrongState(format!(
            "user {name} has {live} live sessions; stop some first, until at most {MAX_LIVE_EACH} are left"
        )));
    }
    if user.role == Role::Admin
        && !txn
            .state()
            .users()
            .values()
            .any(|u| u.role == Role::Admin && u.name != *name)
    {
        return Err(Rejection::WrongState(format!(
            "user {name} is the last admin; create another one first"
        )));
    }
    let why = "its user was deleted";
    let live = txn
        .state()
        .sessions_of_user(name)
        .filter(|session| !session.state.is_ending());
    for session in live.cloned().collect::<Vec<_>>() {
        let command = commands::derived_id(txn);
        stop_live(txn, &session, &command, why);
    }
    leases::remove_owner(txn, &Principal::User(name.clone()), why);
    tokens::revoke_all(txn, &Subject::User(name.clone()), |_| true);
    txn.remove::<User>(EventKind::UserDeleted, name, "");
    Ok(Outcome::Done)
}

/// Changes a password. Users may change their own, admins all. Revokes the tokens of earlier logins, or all tokens.
pub(crate) fn set_password(txn: &mut Txn<'_>, name: &UserName, hash: &str, revoke_tokens: bool) -> Applied {
    txn.authorize(Permission::SetPassword(name))?;
    let mut user = find(txn, name)?;
    user.password_hash = Some(hash.to_owned());
    tokens::revoke_all(txn, &Subject::User(name.clone()), |token| {
        revoke_tokens || token.login
    });
    Ok(txn.put(EventKind::UserUpdated, user).into())
}

/// Changes a quota. Existing sessions continue even if they exceed it.
pub(crate) fn set_quota(txn: &mut Txn<'_>, name: &UserName, quota: Quota) -> Applied {
    txn.authorize(Permission::SetQuota)?;
    let mut user = find(txn, name)?;
    user.quota = quota;
    Ok(txn.put(EventKind::UserUpdated, user).into())
}

fn find(txn: &Txn<'_>, name: &UserName) -> Result<User, Rejection> {
    Ok(User::clone(txn.state().require(name)?))
}
