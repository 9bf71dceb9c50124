//! Changes the role, the quota and the password of a user in one step, or nothing.

use regent_types::{Revision, UserName};
use serde::{Deserialize, Serialize};

use super::quotas::{self, ChangeQuota};
use crate::core::users::{check_has_password, set_password, set_role};
use crate::outcome::{Applied, check_unchanged};
use crate::policy::Permission;
use crate::record::{Role, User};
use crate::txn::Txn;

/// Arguments of [`Operation::ChangeUser`](crate::Operation::ChangeUser). `None` keeps a field.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[allow(missing_docs, reason = "the names and types say everything")]
pub struct ChangeUser {
    pub name: UserName,
    pub unchanged_since: Option<Revision>,
    pub role: Option<Role>,
    /// Its `user` is ignored.
    pub quota: Option<ChangeQuota>,
    #[debug(skip)]
    pub password_hash: Option<String>,
}

pub(crate) fn apply(txn: &mut Txn<'_>, op: &ChangeUser) -> Applied {
    txn.authorize(Permission::SetRoleOrGroups)?;
    let user = txn.state().require::<User>(&op.name)?.clone();
    check_unchanged(user.changed, op.unchanged_since)?;
    if op.password_hash.is_some() {
        check_has_password(&user)?;
    }

    // First, because only this step can still be rejected.
    if let Some(role) = op.role {
        set_role(txn, &op.name, role)?;
    }
    if let Some(quota) = &op.quota {
        let of_user = ChangeQuota {
            user: Some(op.name.clone()),
            ..quota.clone()
        };
        quotas::apply(txn, &of_user)?;
    }
    if let Some(hash) = &op.password_hash {
        let revoke_tokens = false;
        set_password(txn, &op.name, hash, revoke_tokens)?;
    }
    Ok(txn.state().require::<User>(&op.name)?.clone().into())
}
