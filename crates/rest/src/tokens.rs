//! Serves `/tokens`: API tokens and join tokens.
//!
//! A secret is returned only once, when the token is created. The cluster stores only its hash.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::contains;
use regent_node::api::query::{Name, NoQuery, Query};
use regent_node::api::{Api, response, validate};
use regent_node::ids;
use regent_node::request::{Committed, ReadRequest, WriteRequest};
use regent_state::operation::CreateToken;
use regent_state::record::{self, Audience, Enrolment, JoinScope, Subject};
use regent_state::{Operation, Permission, Record as _, State};
use regent_tls::{JoinToken, MachineRole};
use regent_types::agent::Senders;
use regent_types::{AgentId, Time, TokenId, UserName, auth as api};

use crate::users;

regent_node::list_query! {
    /// Query of `GET /tokens`.
    pub(super) struct ListTokens {
        /// Only tokens of this user. Another user's tokens require the role admin.
        user: Option<UserName>,
    }
}

/// List tokens
///
/// Sorted by id, without their secrets. Admins see all tokens; others see only their own.
#[utoipa::path(get, path = "/api/v1/tokens", tag = "users", operation_id = "listTokens",
    params(ListTokens),
    responses((status = 200, description = "One page", body = api::TokenList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListTokens>) -> Result<Response> {
    let page = query.page("tokens")?;
    let snapshot = request.view(query.read()).await?;
    let owner = match &query.user {
        None if !snapshot.may(Permission::ListTokens(None)) => Some(snapshot.caller.user()?),
        user => user.as_ref(),
    };
    snapshot.authorize(Permission::ListTokens(owner))?;
    let state = snapshot.state();
    let key = |token: &&Arc<record::ApiToken>| token.id.to_string();
    let bytes = |token: &&Arc<record::ApiToken>| token.memory();
    let (records, total, next_cursor) = match owner {
        Some(user) => {
            let subject = Subject::User(user.clone());
            let own = state.tokens_of(&subject);
            page.take(
                None,
                |keys| own.filter(move |token| contains(keys, token.id.as_str())),
                key,
                bytes,
            )
        }
        None => page.take(
            None,
            |keys| state.tokens().range::<_, str>(keys).map(|(_, token)| token),
            key,
            bytes,
        ),
    };
    let tokens = records.into_iter().map(|token| view(token, state)).collect();
    Ok(snapshot.json(&api::TokenList {
        tokens,
        total,
        next_cursor,
    }))
}

/// Create a token
///
/// Creates an API token for the caller or, as an admin, for another user. With `join`, creates a join token for
/// one node (requires the role admin) or for agents (operator). The response contains the secret, which cannot
/// be retrieved again. An API token ends with the token of this request, unless it is `permanent`.
#[utoipa::path(post, path = "/api/v1/tokens", tag = "users", operation_id = "createToken",
    request_body(content = Option<api::CreateToken>, description = "Optional"),
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe for 24 h. A retry returns the same token, but without its secret")),
    responses((status = 201, description = "The token", body = api::ApiToken), WriteProblems))]
pub(super) async fn create(_: NoQuery, request: WriteRequest) -> Result<Response> {
    let body: api::CreateToken = request.json_or_default()?;
    validate::word("description", &body.description)?;
    let ttl_ms = validate::span("expiresIn", body.expires_in)?;
    let is_for_agents = body.join.as_ref().is_some_and(|join| join.starts_with("agent:"));
    for (field, is_given) in [
        ("uses", body.uses.is_some()),
        ("labels", !body.labels.is_empty()),
        ("senders", body.senders.is_some()),
    ] {
        if is_given && !is_for_agents {
            return Err(ApiError::field(field, "is only for join tokens of agents"));
        }
    }
    validate::labels("labels", &body.labels)?;
    let enrolment = (!body.labels.is_empty() || body.senders.is_some()).then(|| Enrolment {
        labels: body.labels,
        senders: body
            .senders
            .map(|senders| Audience::new(senders.users, senders.groups)),
    });
    let subject = match (body.join, body.user) {
        (Some(join), None) => Subject::Join(join_scope(&join, body.uses.unwrap_or(1), enrolment)?),
        (Some(_), Some(_)) => {
            return Err(ApiError::field("join", "cannot be combined with `user`"));
        }
        (None, Some(user)) => Subject::User(user),
        (None, None) => Subject::User(request.caller.user()?.clone()),
    };
    let (secret, hash) = ids::secret();
    let operation = CreateToken {
        id: ids::token_id(),
        hash,
        subject,
        description: body.description,
        ttl_ms,
        login: None,
        is_permanent: body.permanent,
        renewal_key: None,
    };
    let done = request.propose(Operation::CreateToken(operation)).await?;
    created_reply(&request.api, &done, Some(secret))
}

fn join_scope(text: &str, uses: u32, enrolment: Option<Enrolment>) -> Result<JoinScope> {
    let machine = |name: &str| AgentId::new(name).map_err(|error| ApiError::field("join", error.to_string()));
    match text.split_once(':') {
        None if text == "console" => Ok(JoinScope::Console),
        Some(("node-replacing", name)) => machine(name).map(JoinScope::ReplacingNode),
        Some(("agent-replacing", name)) => machine(name).map(JoinScope::ReplacingAgent),
        None if text == "node" => Ok(JoinScope::Node),
        Some(("agent", pattern)) => Ok(JoinScope::Agent {
            pattern: pattern.to_owned(),
            uses,
            enrolment: enrolment.map(Arc::new),
        }),
        _ => Err(ApiError::field(
            "join",
            "must be `node`, or `agent:` with an agent id or a prefix and `*`, such as agent:docker-*",
        )),
    }
}

/// Revoke a token
///
/// Users can revoke their own tokens. Operators can also revoke tokens of agents, and admins any token. Also revokes
/// the tokens that were created with it, except permanent ones.
#[utoipa::path(delete, path = "/api/v1/tokens/{id}", tag = "users", operation_id = "revokeToken",
    params(("id" = TokenId, Path, description = "Token id")),
    responses((status = 204, description = "The token was revoked"), WriteProblems))]
pub(super) async fn delete(Name(id): Name<TokenId>, _: NoQuery, request: WriteRequest) -> Result<Response> {
    let done = request.propose(Operation::DeleteToken { id }).await?;
    Ok(response::no_content(done.revision))
}

/// Returns the response with a new token and its secret. A retry with the same idempotency key omits the
/// secret: the cluster stores the hash of the first one, and this one was generated for the retry.
pub(super) fn created_reply(api: &Api, done: &Committed, secret: Option<String>) -> Result<Response> {
    let record = done.record::<record::ApiToken>()?;
    let latest = api.node().view();
    let mut body = view(record, &latest.state);
    if !done.replayed
        && let Some(secret) = secret
    {
        body.machine_token = machine_token(api, &record.subject, &secret);
        body.token = Some(secret);
    }
    Ok(response::json(StatusCode::CREATED, done.revision, &body))
}

fn machine_token(api: &Api, subject: &Subject, secret: &str) -> Option<String> {
    let role = match subject {
        Subject::Join(JoinScope::Node | JoinScope::ReplacingNode(_)) => MachineRole::Node,
        Subject::Join(JoinScope::Agent { .. } | JoinScope::ReplacingAgent(_)) => MachineRole::Agent,
        Subject::Join(JoinScope::Console) | Subject::User(_) | Subject::Agent(_) => return None,
    };
    let members = api.node().status().members.into_iter();
    let token = JoinToken {
        role,
        urls: members
            .filter(|member| member.reachable)
            .map(|member| member.http)
            .collect(),
        ca_hash: regent_tls::fingerprint(&api.options().keyring()?.ca.certificate),
        secret: secret.to_owned(),
    };
    Some(token.encode())
}

/// Converts an API token, without its secret. `state` provides the role of its user.
pub(super) fn view(record: &record::ApiToken, state: &State) -> api::ApiToken {
    let (user, agent_id, role) = match &record.subject {
        Subject::User(name) => (
            Some(name.clone()),
            None,
            Some(
                state
                    .user(name)
                    .map_or(api::Role::User, |user| users::role(user.role)),
            ),
        ),
        Subject::Agent(id) => (None, Some(id.clone()), Some(api::Role::Agent)),
        Subject::Join(_) => (None, None, None),
    };
    let enrolment = match &record.subject {
        Subject::Join(scope) => scope.enrolment(),
        Subject::User(_) | Subject::Agent(_) => None,
    };
    let senders = enrolment
        .and_then(|enrolment| enrolment.senders.as_ref())
        .map(|senders| {
            let (users, groups) = users::names(Some(senders));
            Senders { users, groups }
        });
    api::ApiToken {
        id: record.id.clone(),
        token: None,
        machine_token: None,
        user,
        agent_id,
        join: match &record.subject {
            Subject::Join(scope) => Some(scope.to_string()),
            Subject::User(_) | Subject::Agent(_) => None,
        },
        uses: match &record.subject {
            Subject::Join(JoinScope::Agent { uses, .. }) => Some(*uses),
            Subject::Join(_) | Subject::User(_) | Subject::Agent(_) => None,
        },
        labels: enrolment.map_or_default(|enrolment| enrolment.labels.clone()),
        senders,
        role,
        description: record.description.clone(),
        created_by: record.created_by.clone(),
        created_at: record.created_at.into(),
        expires_at: record.expires_at.map(Time::from),
    }
}
