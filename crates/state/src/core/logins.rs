//! Renewal of logins (docs/decisions/0057).
//!
//! A node checks the renewal secret, asks the identity provider and proposes the result. A renewal moves the expiry of the same
//! token, so its streams stay open and a revocation is final. Tokens that were created with the login keep their expiry.

use regent_types::TokenId;
use serde::{Deserialize, Serialize};

use crate::core::providers::{self, VerifiedAccount};
use crate::limits::DAY_MS;
use crate::outcome::{Applied, Rejection};
use crate::policy::Permission;
use crate::record::{ApiToken, Subject, User};
use crate::store::tables::EventKind;
use crate::txn::Txn;

/// Time for which a login with a password can be renewed, in milliseconds. No provider would ever end a stolen one.
const MAX_LOCAL_RENEWAL_MS: u64 = 30 * DAY_MS;

/// Arguments of [`Operation::RenewLogin`](crate::Operation::RenewLogin).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewLogin {
    /// Token of the login.
    pub token: TokenId,
    /// Account as the provider describes it now. `None` for a local user.
    pub verified: Option<VerifiedAccount>,
    /// Time to live from now, in milliseconds.
    pub ttl_ms: u64,
}

/// Extends a login, and updates its user as a sign-in would.
pub(crate) fn renew(txn: &mut Txn<'_>, op: &RenewLogin) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut token = renewable(txn, &op.token)?;
    let Subject::User(name) = &token.subject else {
        return Err(Rejection::Unauthenticated);
    };
    if let Some(verified) = &op.verified {
        let user = verified.user(txn.state())?;
        if user.name != *name {
            return Err(Rejection::Unauthenticated);
        }
        providers::store_user(txn, user, &token.id);
    } else {
        let is_local = txn.state().require::<User>(name)?.account.is_none();
        if !is_local || txn.now() >= token.created_at.plus(MAX_LOCAL_RENEWAL_MS) {
            return Err(Rejection::Unauthenticated);
        }
    }
    token.renewed_at = Some(txn.now());
    token.expires_at = Some(txn.now().plus(op.ttl_ms));
    Ok(txn
        .put_with_reason(EventKind::TokenUpdated, token, "renewed")
        .into())
}

/// Makes the current expiry of a login final.
pub(crate) fn end_renewal(txn: &mut Txn<'_>, id: &TokenId) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let mut token = renewable(txn, id)?;
    token.renewal_key = None;
    let reason = "it was replaced, or its provider refused the renewal";
    Ok(txn.put_with_reason(EventKind::TokenUpdated, token, reason).into())
}

fn renewable(txn: &Txn<'_>, id: &TokenId) -> Result<ApiToken, Rejection> {
    match txn.state().token(id) {
        Some(token) if token.renewal_key_at(txn.now().0).is_some() => Ok(ApiToken::clone(token)),
        _ => Err(Rejection::Unauthenticated),
    }
}
