//! Identity providers, and the sign-in of their users.
//!
//! A node verifies the JWT and proposes the result. A user belongs to the account that created it, so a provider can
//! take over neither a local user nor that of another provider or subject. Only an admin can [`link`] it to another account.

use std::collections::BTreeSet;

use regent_types::{ProviderName, Revision, TokenId, UserId};
use serde::{Deserialize, Serialize};

use self::names::NameClaim;
use crate::core::tokens::{self, CreateToken};
use crate::limits::{MAX_PROVIDERS, MAX_TOKENS, MAX_USERS};
use crate::outcome::{Applied, Outcome, Rejection, check_limit, check_revision};
use crate::policy::{self, Permission};
use crate::record::{
    IdentityProvider, ProviderAccount, Quota, RenewalKey, Role, Subject, Timestamp, Usage, User,
};
use crate::state::State;
use crate::store::tables::EventKind;
use crate::txn::Txn;

pub(crate) mod link;
pub(crate) mod names;
pub(crate) mod record;

/// An account whose JWT a node has verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct VerifiedAccount {
    pub account: ProviderAccount,
    /// Revision of the provider's record with which the node has verified the JWT.
    pub verified_with: Revision,
    /// Name for a new user. An existing user keeps its name.
    pub name: NameClaim,
    pub role: Role,
    /// Groups as `PROVIDER:GROUP`.
    pub groups: BTreeSet<String>,
}

/// Arguments of [`Operation::SignIn`](crate::Operation::SignIn).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct SignIn {
    pub verified: VerifiedAccount,
    pub token: TokenId,
    /// SHA-256 of the token's secret.
    pub hash: [u8; 32],
    pub ttl_ms: u64,
    pub renewal_key: Option<RenewalKey>,
}

/// Arguments of [`Operation::SignOut`](crate::Operation::SignOut).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct SignOut {
    pub provider: ProviderName,
    /// Revision of the provider's record whose rules have refused the account.
    pub verified_with: Revision,
    pub subject: String,
}

impl SignOut {
    /// Returns the user of the account, unless it has no access left or the provider has changed since the refusal.
    pub fn user<'a>(&'a self, state: &'a State) -> Option<&'a User> {
        let provider = state
            .provider(&self.provider)
            .filter(|provider| provider.changed == self.verified_with)?;
        let (user, account) = accounts(state, &self.provider)
            .find(|(_, account)| account.subject == self.subject && account.issuer == provider.issuer)?;
        (account.rules.is_some() || !user.groups.is_empty()).then_some(user)
    }
}

/// Creates or replaces a provider. Ends the access of users whose issuer or rule has changed.
///
/// Unless `provider.changed` is 0, it is the revision that the stored provider must have.
pub(crate) fn put(txn: &mut Txn<'_>, provider: &IdentityProvider) -> Applied {
    txn.authorize(Permission::ManageProviders)?;
    if provider.changed != Revision(0) {
        let stored = txn.state().require::<IdentityProvider>(&provider.name)?;
        check_revision(stored.changed, Some(provider.changed))?;
    }
    let old = txn.state().provider(&provider.name);
    if old.is_none() {
        check_limit(txn.state().providers().len(), MAX_PROVIDERS, "identity providers")?;
    }
    let has_moved = old.is_some_and(|old| old.issuer != provider.issuer);
    let kept: BTreeSet<_> = provider.rules.iter().collect();
    end_access(txn, &provider.name, |account| {
        has_moved || account.rules.iter().flatten().any(|rule| !kept.contains(rule))
    });
    Ok(txn.put(EventKind::ProviderApplied, provider.clone()).into())
}

/// Deletes a provider and revokes the tokens of its users. The users and their sessions stay.
pub(crate) fn delete(txn: &mut Txn<'_>, name: &ProviderName) -> Applied {
    txn.authorize(Permission::ManageProviders)?;
    txn.state().require::<IdentityProvider>(name)?;
    end_access(txn, name, |_| true);
    txn.remove::<IdentityProvider>(EventKind::ProviderDeleted, name, "");
    Ok(Outcome::Done)
}

/// Ends the access of a refused account. It also loses its groups, so its sessions no longer start on their rights.
pub(crate) fn refuse(txn: &mut Txn<'_>, op: &SignOut) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    if let Some(mut user) = op.user(txn.state()).cloned() {
        user.groups.clear();
        sign_out(txn, user, "its account no longer matches a rule");
    }
    Ok(Outcome::Done)
}

fn end_access(txn: &mut Txn<'_>, provider: &ProviderName, which: impl Fn(&ProviderAccount) -> bool) {
    let users = accounts(txn.state(), provider).filter(|(_, account)| which(account));
    for user in users.map(|(user, _)| user.clone()).collect::<Vec<_>>() {
        sign_out(txn, user, "its provider or its rule has changed");
    }
}

/// Stores a user without tokens, and with the lowest role until its next sign-in. It keeps its groups, so that an edit of
/// a rule does not end the sessions on reserved agents.
fn sign_out(txn: &mut Txn<'_>, mut user: User, reason: &str) {
    tokens::revoke_all(txn, &Subject::User(user.name.clone()), |_| true);
    if let Some(account) = &mut user.account {
        account.rules = None;
        account.granted_role = None;
    }
    user.role = Role::User;
    crate::core::users::update(txn, user, reason);
}

/// Creates or updates the user of an account, and returns a new login token.
pub(crate) fn sign_in(txn: &mut Txn<'_>, op: &SignIn) -> Applied {
    txn.authorize(Permission::ActAsCluster)?;
    txn.state().require_confirmed_accounts()?;
    let user = op.verified.user(txn.state())?;
    // The rest of the table stays free for agents and local users.
    check_limit(txn.state().tokens().len(), MAX_TOKENS / 2, "API tokens")?;
    let token = CreateToken {
        id: op.token.clone(),
        hash: op.hash,
        subject: Subject::User(user.name.clone()),
        description: format!("login through {}", op.verified.account.provider),
        ttl_ms: Some(op.ttl_ms),
        login: Some(String::new()),
        is_permanent: false,
        renewal_key: op.renewal_key,
    };
    // First, because it can still reject the operation.
    let created = tokens::insert(txn, &token, None)?;
    store_user(txn, user, &op.token);
    Ok(created)
}

/// Stores the result of [`VerifiedAccount::user`]. If the user gains rights, it keeps only the token `login`.
pub(crate) fn store_user(txn: &mut Txn<'_>, mut user: User, login: &TokenId) {
    let Some(old) = txn.state().user(&user.name).cloned() else {
        user.id = UserId(txn.revision().0);
        txn.put(EventKind::UserCreated, user);
        return;
    };
    // Jobs with different claims can share a subject. The token of one must not gain the rights of the next.
    if !policy::includes(old.granted_role(), user.granted_role()) || !user.groups.is_subset(&old.groups) {
        tokens::revoke_all(txn, &Subject::User(user.name.clone()), |token| token.id != *login);
    }
    if user != *old {
        crate::core::users::update(txn, user, "");
    }
}

impl VerifiedAccount {
    /// Returns true if the provider now grants a role with rights that it has not granted to `user` so far.
    pub fn raises_role_of(&self, user: &User) -> bool {
        !policy::includes(user.granted_role(), self.role)
    }

    /// Returns the user as a sign-in would store it. A new user has the id 0.
    pub fn user(&self, state: &State) -> Result<User, Rejection> {
        let name = &self.account.provider;
        if state
            .provider(name)
            .is_none_or(|provider| provider.changed != self.verified_with)
        {
            return Err(Rejection::Busy(format!(
                "identity provider {name} has changed; try again"
            )));
        }
        let mut user = self.find_or_prepare(state)?;
        let mut new = self.account.clone();
        let old = user.account.take().unwrap_or_else(|| {
            ProviderAccount::new(new.provider.clone(), new.issuer.clone(), new.subject.clone())
        });
        if user.quota == old.quota.unwrap_or_default() {
            user.quota = new.quota.unwrap_or_default();
        }
        let names = old.claimed_name.as_ref().zip(new.claimed_name.as_ref());
        let has_new_name = names.is_some_and(|(old, new)| !old.eq_ignore_ascii_case(new));
        new.is_renamed = old.is_renamed || has_new_name;
        let rules: BTreeSet<_> = old.rules.into_iter().chain(new.rules.take()).flatten().collect();
        new.rules = Some(Vec::from_iter(rules));
        new.granted_role = Some(self.role);
        new.max_role = old.max_role;
        user.account = Some(new);
        user.role = policy::limited(self.role, old.max_role);
        user.groups.clone_from(&self.groups);
        Ok(user)
    }

    fn find_or_prepare(&self, state: &State) -> Result<User, Rejection> {
        let own = &self.account;
        let is_own = |other: &ProviderAccount| other.subject == own.subject && other.issuer == own.issuer;
        if let Some((user, _)) = accounts(state, &own.provider).find(|(_, account)| is_own(account)) {
            return Ok(user.clone());
        }
        let mut namesakes = accounts(state, &own.provider).filter(|(_, other)| {
            (other.subject.is_empty() || other.issuer != own.issuer) && other.link_name() == own.link_name()
        });
        if let Some((user, other)) = namesakes.next() {
            if other.issuer == own.issuer && !other.is_renamed && namesakes.next().is_none() {
                return Ok(user.clone());
            }
            // A new user would look as if all files were lost.
            return Err(Rejection::WrongState(format!(
                "user {} has claimed this name with an earlier account. If that is you, an admin can link it to the subject {:?} with \
                 `regent provider link`. Otherwise the admin must first link it to its real owner",
                user.name, own.subject
            )));
        }
        // The last tenth of the table stays free for local users.
        check_limit(state.users().len(), MAX_USERS / 10 * 9, "users")?;
        Ok(User {
            name: names::choose(state, own, &self.name),
            id: UserId(0),
            password_hash: None,
            role: self.role,
            groups: BTreeSet::new(),
            quota: Quota::default(),
            used: Usage::default(),
            created_at: Timestamp(state.now()),
            changed: state.revision(),
            account: None,
        })
    }
}

/// Returns the users of a provider with their accounts.
fn accounts<'a>(
    state: &'a State,
    provider: &'a ProviderName,
) -> impl Iterator<Item = (&'a User, &'a ProviderAccount)> {
    let all = state
        .users()
        .values()
        .filter_map(|user| Some((&**user, user.account.as_ref()?)));
    all.filter(move |(_, account)| account.provider == *provider)
}
