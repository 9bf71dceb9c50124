//! API tokens. Only the hash of the secret is stored.
//!
//! Invariant: a token of a user expires and is revoked with the token that created it, unless an operator has made it
//! permanent. Logins have no creator; they end after their lifetime or when the password changes. Revoking a token closes
//! the agent connections that were authenticated with it.

use std::collections::BTreeSet;
use std::sync::Arc;

use regent_types::{AgentId, NodeId, Principal, TokenId, UserName};
use serde::{Deserialize, Serialize};

use crate::core::agents::connections;
use crate::limits::MAX_TOKENS;
use crate::outcome::{Applied, Outcome, Rejection, check_limit};
use crate::policy::Permission;
use crate::record::{ApiToken, JoinScope, RenewalKey, Role, Subject, User};
use crate::state::State;
use crate::store::tables::{EventKind, RecordKind};
use crate::txn::Txn;

pub(crate) mod record;

/// Maximum number of tokens per user or agent. Protects against programs that log in for every request.
pub const MAX_TOKENS_PER_SUBJECT: usize = 1_000;
/// Maximum lifetime of a join token, in milliseconds.
const MAX_JOIN_MS: u64 = 24 * 60 * 60 * 1_000;
/// Maximum number of agents that one join token admits. Bounds the damage of a leaked one.
const MAX_JOIN_USES: u32 = 1_000;
/// Lifetime of the token for the root user of a node, in milliseconds.
const ROOT_TOKEN_MS: u64 = 30 * 24 * 60 * 60 * 1_000;
/// Time for which older tokens of an agent outlive the first connection with a new one, in milliseconds. Lets an operator restart one
/// replica after the other.
const FORMER_TOKEN_MS: u64 = 60 * 60 * 1_000;
/// Maximum size of a description in bytes.
const MAX_DESCRIPTION: usize = 1_000;

/// Arguments of [`Operation::CreateToken`](crate::Operation::CreateToken).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names and types of most fields say everything")]
pub struct CreateToken {
    pub id: TokenId,
    /// SHA-256 of the secret.
    pub hash: [u8; 32],
    /// User or agent that the token authenticates.
    pub subject: Subject,
    /// Description for users.
    pub description: String,
    /// Time to live in milliseconds. `None` means forever.
    pub ttl_ms: Option<u64>,
    /// For a login: the password hash against which the node has checked the password. Rejected if the user's hash has
    /// changed since.
    pub login: Option<String>,
    /// See [`ApiToken::is_permanent`].
    pub is_permanent: bool,
    pub renewal_key: Option<RenewalKey>,
}

impl State {
    /// Returns the id and the scope of the join token with this hash, unless it is used or has expired. `now` is cluster time.
    pub fn join_token(&self, hash: &[u8; 32], now: u64) -> Option<(&TokenId, &JoinScope)> {
        let token = self.token_by_hash(hash)?;
        match &token.subject {
            Subject::Join(scope) if token.expires_at.is_none_or(|at| at.0 > now) => Some((&token.id, scope)),
            Subject::Join(_) | Subject::User(_) | Subject::Agent(_) => None,
        }
    }
}

/// Creates a token. Beyond [`MAX_TOKENS_PER_SUBJECT`], a login replaces the oldest login, and other requests are
/// rejected.
pub(crate) fn create(txn: &mut Txn<'_>, op: &CreateToken) -> Applied {
    may_create(txn, op)?;
    let created_by = match txn.actor.principal() {
        Some(Principal::User(name)) => Some(name),
        Some(Principal::Agent(_)) | None => None,
    };
    let mut op = op.clone();
    if let Subject::Join(JoinScope::Agent {
        enrolment: Some(enrolment),
        ..
    }) = &mut op.subject
        && let Some(senders) = &mut Arc::make_mut(enrolment).senders
    {
        senders.check("senders.users", "senders.groups")?;
        // With its id, the entry admits no later user of that name.
        for (name, id) in &mut senders.users {
            *id = Some(txn.state().require::<User>(name)?.id);
        }
    }
    insert(txn, &op, created_by)
}

/// Creates a permanent token for the admin of a new or restored cluster.
pub(crate) fn insert_for_admin(
    txn: &mut Txn<'_>,
    admin: &UserName,
    secret: &(TokenId, [u8; 32]),
    description: &str,
) {
    let token = admin_token(txn, admin, secret, description);
    txn.put(EventKind::TokenCreated, token);
}

fn admin_token(
    txn: &Txn<'_>,
    admin: &UserName,
    (id, hash): &(TokenId, [u8; 32]),
    description: &str,
) -> ApiToken {
    ApiToken {
        id: id.clone(),
        hash: *hash,
        subject: Subject::User(admin.clone()),
        description: description.to_owned(),
        login: false,
        made_by: None,
        created_by: None,
        created: txn.revision(),
        created_at: txn.now(),
        expires_at: None,
        is_permanent: false,
        root_of: None,
        renewal_key: None,
        renewed_at: None,
    }
}

/// Creates a token of an admin that never expires.
pub(crate) fn recover_admin(txn: &mut Txn<'_>, id: &TokenId, hash: [u8; 32]) -> Applied {
    let reason = "made by `regent cluster admin-token`";
    let token = token_of_local_admin(txn, id, hash, reason)?;
    txn.put_with_reason(EventKind::TokenCreated, token, reason);
    Ok(Outcome::Done)
}

/// Creates the token with which the root user of a member's machine acts as an admin.
pub(crate) fn create_for_root(txn: &mut Txn<'_>, node: NodeId, id: &TokenId, hash: [u8; 32]) -> Applied {
    let mut token = token_of_local_admin(txn, id, hash, &format!("root on node {node}"))?;
    if !txn.state().member(&node).is_some_and(|member| member.is_live()) {
        return Err(Rejection::WrongState(format!("node {node} is not a member")));
    }
    token.root_of = Some(node);
    token.expires_at = Some(txn.now().plus(ROOT_TOKEN_MS));
    Ok(txn.put(EventKind::TokenCreated, token).into())
}

/// Revokes the tokens of the root user of a node's machine.
pub(crate) fn revoke_of_root(txn: &mut Txn<'_>, node: NodeId) {
    let own = txn
        .state()
        .tokens()
        .values()
        .filter(|token| token.root_of == Some(node));
    for id in own.map(|token| token.id.clone()).collect::<Vec<_>>() {
        revoke(txn, &id, "its node was removed");
    }
}

/// Revokes the unused join tokens and links that a user has created.
pub(crate) fn revoke_join_tokens_of(txn: &mut Txn<'_>, user: &UserName) {
    let own =
        txn.state().tokens().values().filter(|token| {
            matches!(token.subject, Subject::Join(_)) && token.created_by.as_ref() == Some(user)
        });
    for id in own.map(|token| token.id.clone()).collect::<Vec<_>>() {
        revoke(txn, &id, "its creator was deleted");
    }
}

/// Exchanges the token of a link to the console for a login of an admin.
pub(crate) fn redeem_link(
    txn: &mut Txn<'_>,
    link: &[u8; 32],
    id: &TokenId,
    hash: [u8; 32],
    ttl_ms: u64,
) -> Applied {
    let mut login = token_of_local_admin(txn, id, hash, "login with a link")?;
    let Some((link, JoinScope::Console)) = txn.state().join_token(link, txn.now().0) else {
        return Err(Rejection::Unauthenticated);
    };
    let link = link.clone();
    login.created_by = txn.state().token(&link).and_then(|link| link.created_by.clone());
    login.login = true;
    login.expires_at = Some(txn.now().plus(ttl_ms));
    revoke(txn, &link, "used for a login");
    Ok(txn.put(EventKind::TokenCreated, login).into())
}

/// Returns a new token of the oldest local admin. It counts against no limit, because only an admin could make room.
fn token_of_local_admin(
    txn: &Txn<'_>,
    id: &TokenId,
    hash: [u8; 32],
    description: &str,
) -> Result<ApiToken, Rejection> {
    txn.authorize(Permission::ActAsCluster)?;
    let state = txn.state();
    state.require_absent::<ApiToken>(id)?;
    if state.token_by_hash(&hash).is_some() {
        return Err(Rejection::WrongState("this token exists already".to_owned()));
    }
    let admins = state
        .users()
        .values()
        .filter(|user| user.role == Role::Admin && user.account.is_none());
    let admin = admins.min_by_key(|user| user.id).map(|user| user.name.clone());
    let admin = admin.ok_or_else(|| Rejection::WrongState("the cluster has no local admin".to_owned()))?;
    Ok(admin_token(txn, &admin, &(id.clone(), hash), description))
}

/// Creates a token without checking permissions.
pub(crate) fn insert(txn: &mut Txn<'_>, op: &CreateToken, created_by: Option<UserName>) -> Applied {
    if op.description.len() > MAX_DESCRIPTION {
        return Err(Rejection::Invalid {
            field: "description".to_owned(),
            message: format!("must have at most {MAX_DESCRIPTION} bytes"),
        });
    }
    if txn.state().token(&op.id).is_some() || txn.state().token_by_hash(&op.hash).is_some() {
        return Err(Rejection::AlreadyExists {
            noun: RecordKind::Token,
            name: op.id.to_string(),
        });
    }
    let replaced = if txn.state().tokens_of(&op.subject).count() < MAX_TOKENS_PER_SUBJECT {
        check_limit(txn.state().tokens().len(), MAX_TOKENS, "API tokens")?;
        None
    } else {
        let logins = txn
            .state()
            .tokens_of(&op.subject)
            .filter(|t| t.login && op.login.is_some());
        match logins.min_by_key(|t| (t.created_at, t.id.clone())) {
            Some(oldest) => Some(oldest.id.clone()),
            None => {
                // A temporary rejection, which idempotency keys do not record.
                return Err(Rejection::QuotaExceeded(format!(
                    "each user or agent can have at most {MAX_TOKENS_PER_SUBJECT} tokens; revoke some first"
                )));
            }
        }
    };
    if let Some(id) = replaced {
        revoke(txn, &id, "its token was replaced by that of a newer login");
    }
    let now = txn.now();
    let parent = parent_of(txn, op);
    let own_end = op.ttl_ms.map(|ttl| now.plus(ttl));
    let parent_end = parent.as_ref().and_then(|parent| parent.expires_at);
    let token = ApiToken {
        id: op.id.clone(),
        hash: op.hash,
        subject: op.subject.clone(),
        description: op.description.clone(),
        login: op.login.is_some(),
        made_by: parent.map(|parent| parent.id.clone()),
        created_by,
        created: txn.revision(),
        created_at: now,
        expires_at: own_end.into_iter().chain(parent_end).min(),
        is_permanent: op.is_permanent,
        root_of: None,
        renewal_key: op.renewal_key,
        renewed_at: None,
    };
    Ok(txn.put(EventKind::TokenCreated, token).into())
}

/// Returns the token that limits the lifetime of a new one. Tokens of agents and join tokens have none, because machines
/// outlive the login of the operator who sets them up.
fn parent_of(txn: &Txn<'_>, op: &CreateToken) -> Option<Arc<ApiToken>> {
    if !matches!(op.subject, Subject::User(_)) || op.is_permanent {
        return None;
    }
    let used = txn.state().token(&txn.actor.client()?.token)?;
    // The token of a root user is no login: its node replaces it regularly.
    if used.root_of.is_some() {
        return None;
    }
    Some(used.clone())
}

fn may_create(txn: &Txn<'_>, op: &CreateToken) -> Result<(), Rejection> {
    if let Some(checked) = &op.login {
        txn.authorize(Permission::ActAsCluster)?;
        let Subject::User(name) = &op.subject else {
            return Err(Rejection::Forbidden("only users can log in".to_owned()));
        };
        // The password may have changed since the node checked it.
        return match txn.state().user(name) {
            Some(user) if user.password_hash.as_ref() == Some(checked) => {
                txn.state().require_confirmed_accounts()
            }
            _ => Err(Rejection::Unauthenticated),
        };
    }
    if txn.actor.client().is_none() {
        return Err(Rejection::Forbidden(
            "the cluster itself may create tokens only for logins".to_owned(),
        ));
    }
    txn.authorize(Permission::CreateToken(&op.subject))?;
    if op.is_permanent {
        txn.authorize(Permission::CreatePermanentToken(&op.subject))?;
    }
    match &op.subject {
        Subject::User(name) => {
            let has_provider = txn.state().require::<User>(name)?.account.is_some();
            let expires =
                op.ttl_ms.is_some() || parent_of(txn, op).is_some_and(|parent| parent.expires_at.is_some());
            if has_provider && !expires {
                return Err(Rejection::invalid(
                    "expiresIn",
                    "must be given for users of an identity provider",
                ));
            }
            Ok(())
        }
        Subject::Agent(_) => Ok(()),
        Subject::Join(scope) => check_join_token(scope, op.ttl_ms),
    }
}

/// Checks that a join token admits a node, an agent id or a prefix of ids, and that it expires.
fn check_join_token(scope: &JoinScope, ttl_ms: Option<u64>) -> Result<(), Rejection> {
    if let JoinScope::Agent { uses, .. } = scope {
        if !(1..=MAX_JOIN_USES).contains(uses) {
            return Err(Rejection::invalid(
                "uses",
                format!("must be from 1 to {MAX_JOIN_USES}"),
            ));
        }
        if *uses > 1 && !scope.is_pattern() {
            return Err(Rejection::invalid(
                "uses",
                "needs a prefix followed by * in `join`",
            ));
        }
    }
    if let JoinScope::Agent { pattern, .. } = scope
        && pattern != "*"
        && AgentId::new(pattern.strip_suffix('*').unwrap_or(pattern)).is_err()
    {
        let message = format!("{pattern:?} must be an agent id or a prefix followed by *, such as docker-*");
        return Err(Rejection::invalid("join", message));
    }
    if ttl_ms.is_some_and(|ttl| ttl <= MAX_JOIN_MS) {
        return Ok(());
    }
    Err(Rejection::Invalid {
        field: "expiresIn".to_owned(),
        message: "must be given for join tokens, and be at most 24h".to_owned(),
    })
}

/// Counts one use of a join token, and revokes it after the last.
pub(crate) fn spend(txn: &mut Txn<'_>, hash: &[u8; 32], reason: &str) {
    let Some(token) = txn.state().token_by_hash(hash) else {
        return;
    };
    let mut token = ApiToken::clone(token);
    if let Subject::Join(JoinScope::Agent { uses: uses @ 2.., .. }) = &mut token.subject {
        *uses -= 1;
        txn.put_without_event(token);
    } else {
        revoke(txn, &token.id, reason);
    }
}

/// Lets the tokens of an agent expire that are older than the one with which it has connected.
pub(crate) fn retire_former(txn: &mut Txn<'_>, agent: &AgentId, used: &TokenId) {
    let subject = Subject::Agent(agent.clone());
    // An admin can connect any agent with her own token.
    let Some(used) = txn.state().token(used).filter(|token| token.subject == subject) else {
        return;
    };
    let end = txn.now().plus(FORMER_TOKEN_MS);
    let reason = format!("replaced by token {}", used.id);
    let former: Vec<_> = txn
        .state()
        .tokens_of(&subject)
        .filter(|token| token.created < used.created && token.expires_at.is_none_or(|at| at > end))
        .map(|token| ApiToken::clone(token))
        .collect();
    for mut token in former {
        token.expires_at = Some(end);
        txn.put_with_reason(EventKind::TokenReplaced, token, &reason);
    }
}

/// Revokes a token.
pub(crate) fn delete(txn: &mut Txn<'_>, id: &TokenId) -> Applied {
    let subject = txn.state().token(id).map(|token| &token.subject);
    txn.authorize(Permission::RevokeToken(subject))?;
    txn.state().require::<ApiToken>(id)?;
    revoke(txn, id, "its token was revoked");
    Ok(Outcome::Done)
}

/// Revokes a token, the tokens created with it, and the connections authenticated with any of them.
pub(crate) fn revoke(txn: &mut Txn<'_>, id: &TokenId, reason: &str) {
    // Not recursive, because a chain of tokens can be as long as their table.
    let mut family = vec![id.clone()];
    let mut visited = 0;
    while let Some(parent) = family.get(visited) {
        let made = txn.state().index.made_by.get(parent);
        family.extend(made.into_iter().flatten().cloned());
        visited += 1;
    }
    for id in family.iter().rev() {
        txn.remove::<ApiToken>(EventKind::TokenDeleted, id, "");
    }
    close_connections(txn, &family.into_iter().collect(), reason);
}

/// Closes the agent connections that were authenticated with these tokens.
pub(crate) fn close_connections(txn: &mut Txn<'_>, tokens: &BTreeSet<TokenId>, reason: &str) {
    let connections: Vec<_> = txn
        .state()
        .agents()
        .values()
        .flat_map(|agent| {
            agent
                .connections
                .iter()
                .map(move |(replica, c)| (agent, replica, c))
        })
        .filter(|(_, _, connection)| tokens.contains(&connection.token))
        .map(|(agent, replica, connection)| (agent.id.clone(), replica.clone(), connection.epoch))
        .collect();
    for (agent, replica, epoch) in connections {
        connections::drop_connection(txn, &agent, &replica, epoch, EventKind::LeaseReleased, reason);
    }
}

/// Revokes the tokens of a user or agent for which `which` returns true.
pub(crate) fn revoke_all(txn: &mut Txn<'_>, subject: &Subject, which: impl Fn(&ApiToken) -> bool) {
    let ids: Vec<TokenId> = txn
        .state()
        .tokens_of(subject)
        .filter(|token| which(token))
        .map(|token| token.id.clone())
        .collect();
    for id in ids {
        revoke(txn, &id, "its token was revoked");
    }
}
