//! Serves `/secrets`. Invariant: no response contains a value, not even an error for its sender.
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::{self, Keys};
use regent_node::api::query::{Name, Query};
use regent_node::api::response;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::{ReadRequest, WriteRequest};
use regent_state::operation::{Guarded, SetSecret};
use regent_state::record::{self, SecretOwner, SecretValue};
use regent_state::{Permission, Rejection, State};
use regent_types::secret::{self as api, SecretScope};
use regent_types::{Revision, SecretName};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::unchanged;

regent_node::list_query! {
    /// Query parameters of the list.
    pub(super) struct ListQuery {
        /// `user` (default) for the secrets of the caller, or `templates`.
        #[serde(default)]
        #[param(inline)]
        scope: SecretScope,
    }
}

/// Query parameters of a write.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct WriteQuery {
    /// `user` (default) for a secret of the caller, or `templates`.
    #[serde(default)]
    #[param(inline)]
    scope: SecretScope,
    /// Answer 412 if the secret was created or has changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// List secrets
///
/// Sorted by name. No role can list the secrets of another user. Those of templates require the role operator.
#[utoipa::path(get, path = "/api/v1/secrets", tag = "secrets", operation_id = "listSecrets",
    params(ListQuery),
    responses((status = 200, description = "One page, without values", body = api::SecretList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListQuery>) -> Result<Response> {
    let page = query.page("secrets")?;
    let snapshot = request.view(query.read()).await?;
    let owner = owner(snapshot.state(), &snapshot.caller, query.scope)?;
    snapshot.authorize(Permission::ManageSecrets(&owner))?;
    let all = snapshot.state().secrets_of(&owner);
    let (records, total, next_cursor) = page.take(
        None,
        |keys: Keys<'_>| all.filter(move |secret| paging::contains(keys, secret.key.name.as_str())),
        |secret| secret.key.name.to_string(),
        // The list shows no values.
        |secret| secret.key.name.as_str().len() as u64,
    );
    let body = api::SecretList {
        secrets: records.into_iter().map(|secret| view(secret)).collect(),
        total,
        next_cursor,
    };
    Ok(snapshot.json(&body))
}

/// Create or replace a secret
///
/// Sessions get the new value at their next start. Answers 409 until all nodes run a version with secrets.
#[utoipa::path(put, path = "/api/v1/secrets/{name}", tag = "secrets", operation_id = "setSecret",
    request_body = api::SetSecret,
    params(("name" = SecretName, Path, description = "Secret name"), WriteQuery),
    responses((status = 200, description = "The value was replaced", body = api::Secret),
        (status = 201, description = "The secret was created", body = api::Secret), WriteProblems))]
pub(super) async fn set(
    Name(name): Name<SecretName>,
    Query(query): Query<WriteQuery>,
    request: WriteRequest,
) -> Result<Response> {
    // The error of the parser would quote the body.
    let Ok(api::SetSecret { value }) = request.json() else {
        let form = r#"must be {"value": "TEXT"}, with the type application/json"#;
        return Err(ApiError::field("body", form));
    };
    let owner = owner(&request.api.node().view().state, &request.caller, query.scope)?;
    let operation = Guarded::SetSecret(SetSecret {
        key: owner.key(&name),
        value: SecretValue(value),
    });
    let done = unchanged::propose(&request, operation, query.unchanged_since).await?;
    let secret = done.record::<record::Secret>()?;
    Ok(response::json(done.status(), done.revision, &view(secret)))
}

/// Delete a secret
///
/// Sessions that refer to it keep running, but cannot start again without it. Answers 409 if a template refers to it.
#[utoipa::path(delete, path = "/api/v1/secrets/{name}", tag = "secrets", operation_id = "deleteSecret",
    params(("name" = SecretName, Path, description = "Secret name"), WriteQuery),
    responses((status = 204, description = "The secret was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<SecretName>,
    Query(query): Query<WriteQuery>,
    request: WriteRequest,
) -> Result<Response> {
    let owner = owner(&request.api.node().view().state, &request.caller, query.scope)?;
    let operation = Guarded::DeleteSecret(owner.key(&name));
    let done = unchanged::propose(&request, operation, query.unchanged_since).await?;
    Ok(response::no_content(done.revision))
}

fn owner(state: &State, caller: &AuthenticatedCaller, scope: SecretScope) -> Result<SecretOwner> {
    match scope {
        SecretScope::Templates => Ok(SecretOwner::Templates),
        SecretScope::User => {
            let user = state.user(caller.user()?).ok_or(Rejection::Unauthenticated)?;
            Ok(SecretOwner::User(user.id, user.name.clone()))
        }
    }
}

pub(super) fn view(record: &record::Secret) -> api::Secret {
    api::Secret {
        name: record.key.name.clone(),
        user: match &record.key.owner {
            SecretOwner::Templates => None,
            SecretOwner::User(_, name) => Some(name.clone()),
        },
        updated_at: record.updated_at.into(),
    }
}
