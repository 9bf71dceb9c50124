//! Identity providers, and the sign-in of their users.
//!
//! A node verifies the JWT and proposes the result. A user belongs to the account that created it, so a provider can
//! take over neither a local user nor that of another provider or subject.

use std::collections::BTreeSet;

use regent_types::{ProviderName, Revision, TokenId, UserId, UserName};
use serde::{Deserialize, Serialize};

use crate::limits::{MAX_PROVIDERS, MAX_TOKENS, MAX_USERS};
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::{self, Permission};
use crate::record::{
    AccountFields, IdentityProvider, ProviderAccount, Quota, Role, Subject, TokenFields, Usage, User,
    UserFields,
};
use crate::store::tables::EventKind;
use crate::store::txn::Txn;
use crate::tokens::{self, CreateToken};

pub(crate) mod record;

/// Arguments of [`Operation::SignIn`](crate::Operation::SignIn).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct SignIn {
    pub provider: ProviderName,
    /// Revision of the provider's record with which the node has verified the JWT.
    pub verified_with: Revision,
    /// Value of the claim `sub`.
    pub subject: String,
    /// Name for a new user. An existing user keeps its name.
    pub name: UserName,
    pub role: Role,
    /// Groups as `PROVIDER:GROUP`.
    pub groups: BTreeSet<String>,
    pub token: TokenId,
    /// SHA-256 of the token's secret.
    pub hash: [u8; 32],
    pub ttl_ms: u64,
}

/// Creates or replaces a provider. Another issuer has other accounts, so a change revokes the tokens of all users.
pub(crate) fn put(txn: &mut Txn<'_>, provider: &IdentityProvider) -> Applied {
    txn.authorize(Permission::ManageProviders)?;
    match txn.state().provider(&provider.name) {
        None => check_limit(txn.state().providers().len(), MAX_PROVIDERS, "identity providers")?,
        Some(old) if old.issuer != provider.issuer => revoke_tokens(txn, &provider.name),
        Some(_) => {}
    }
    Ok(txn.put(EventKind::ProviderApplied, provider.clone()).into())
}

/// Deletes a provider and revokes the tokens of its users. The users and their sessions stay.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &ProviderName) -> Applied {
    txn.authorize(Permission::ManageProviders)?;
    txn.state().require::<IdentityProvider>(name)?;
    revoke_tokens(txn, name);
    txn.remove::<IdentityProvider>(EventKind::ProviderDeleted, name, "");
    Ok(Outcome::Done)
}

fn revoke_tokens(txn: &mut Txn<'_>, provider: &ProviderName) {
    let is_of_provider = |account: &ProviderAccount| account.provider == *provider;
    let users = txn.state().users().values();
    let subjects: Vec<_> = users
        .filter(|user| user.optional.account.as_ref().is_some_and(is_of_provider))
        .map(|user| Subject::User(user.name.clone()))
        .collect();
    for subject in subjects {
        tokens::revoke_all(txn, &subject, |_| true);
    }
}

/// Creates or updates the user of an account, and returns a new login token.
pub(crate) fn sign_in(txn: &mut Txn<'_>, op: &SignIn) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    let (mut user, is_new) = find_or_prepare(txn, op)?;
    // The rest of the table stays free for agents and local users.
    check_limit(txn.state().tokens().len(), MAX_TOKENS / 2, "API tokens")?;
    let subject = Subject::User(user.name.clone());
    let token = CreateToken {
        id: op.token.clone(),
        hash: op.hash,
        subject: subject.clone(),
        description: format!("login through {}", op.provider),
        ttl_ms: Some(op.ttl_ms),
        login: Some(String::new()),
        optional: TokenFields::default(),
    };
    // First, because it can still reject the operation.
    let created = tokens::insert(txn, &token)?;
    // Jobs with different claims can share a subject. The token of one must not gain the rights of the next.
    if !policy::includes(user.role, op.role) || !op.groups.is_subset(&user.groups) {
        tokens::revoke_all(txn, &subject, |token| token.id != op.token);
    }
    if is_new {
        txn.put(EventKind::UserCreated, user);
    } else if (user.role, &user.groups) != (op.role, &op.groups) {
        (user.role, user.groups) = (op.role, op.groups.clone());
        crate::users::update(txn, user);
    }
    Ok(created)
}

/// Returns the user of the account, and whether it is new.
fn find_or_prepare(txn: &Txn<'_>, op: &SignIn) -> Result<(User, bool), Rejection> {
    let state = txn.state();
    let provider = state.provider(&op.provider);
    let Some(provider) = provider.filter(|provider| provider.changed == op.verified_with) else {
        return Err(Rejection::Busy(format!(
            "identity provider {} has changed; try again",
            op.provider
        )));
    };
    let account = Some(ProviderAccount {
        provider: op.provider.clone(),
        issuer: provider.issuer.clone(),
        subject: op.subject.clone(),
        optional: AccountFields::default(),
    });
    // Only a new or renamed account needs the search through all users.
    let mut candidates = state.user(&op.name).into_iter().chain(state.users().values());
    if let Some(user) = candidates.find(|user| user.optional.account == account) {
        return Ok((User::clone(user), false));
    }
    state.require_absent::<User>(&op.name)?;
    // The last tenth of the table stays free for local users.
    check_limit(state.users().len(), MAX_USERS / 10 * 9, "users")?;
    let user = User {
        name: op.name.clone(),
        id: UserId(txn.revision().0),
        password_hash: None,
        role: op.role,
        groups: op.groups.clone(),
        quota: Quota::default(),
        used: Usage::default(),
        created_at: txn.now(),
        changed: txn.revision(),
        optional: UserFields { account },
    };
    Ok((user, true))
}
