//! Serves `/homes`: the home directories that do not end with a session.

pub(crate) mod history;
pub(crate) mod save_status;
pub(crate) mod snapshots;

use std::sync::Arc;

use axum::extract::State as Handle;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::Result;
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::{self};
use regent_node::api::query::{Name, Query};
use regent_node::api::response;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::record_watch::{RecordWatch, Watched};
use regent_node::request::{Committed, ReadRequest, ReadView, WriteRequest};
use regent_state::operation::{Guarded, HomePath};
use regent_state::record::{self, HomeState};
use regent_state::{Operation, Permission, Record as _, State};
use regent_types::duration::HumanDuration;
use regent_types::{AgentId, HomeName, Revision, UserName, home as api};
use serde::Deserialize;
use utoipa::IntoParams;

use crate::unchanged;
use crate::wait::GetQuery;

regent_node::list_query! {
    /// Query of `GET /homes`.
    pub(super) struct ListHomes {
        /// Only homes of this user. Another user's homes require the role operator.
        user: Option<UserName>,
        /// Only homes on this agent.
        agent: Option<AgentId>,
    }
}

/// Query of the requests about one home.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Owner {
    /// Owner of the home [default: the caller]. Not needed if the name contains `~`.
    pub(super) user: Option<UserName>,
}

/// Query of the requests that change one home.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Change {
    /// Owner of the home [default: the caller]. Not needed if the name contains `~`.
    user: Option<UserName>,
    /// Answer 412 if the home or its saves have changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

impl Change {
    async fn propose(
        self,
        request: &WriteRequest,
        name: HomeName,
        operation: impl FnOnce(HomePath) -> Guarded,
    ) -> Result<Committed> {
        let path = Owner { user: self.user }.path(&request.caller, name)?;
        unchanged::propose(request, operation(path), self.unchanged_since).await
    }
}

impl Owner {
    pub(super) fn path(self, caller: &AuthenticatedCaller, name: HomeName) -> Result<HomePath> {
        let user = self.user.map_or_else(|| caller.user().cloned(), Ok)?;
        Ok(HomePath { user, name })
    }
}

/// List homes
///
/// Oldest first. Users see their own homes, operators also those of others, and admins also unknown ones and those of deleted
/// users. The temporary home of a session is not listed.
#[utoipa::path(get, path = "/api/v1/homes", tag = "homes", operation_id = "listHomes",
    params(ListHomes),
    responses((status = 200, description = "One page", body = api::HomeList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListHomes>) -> Result<Response> {
    let page = query.page("homes")?;
    let snapshot = request.view(query.read()).await?;
    let state = snapshot.state();
    let is_operator = snapshot.may(Permission::ListHomes(None));
    let owner = match &query.user {
        None if !is_operator => Some(snapshot.caller.user()?),
        user => user.as_ref(),
    };
    snapshot.authorize(Permission::ListHomes(owner))?;
    let mut homes: Vec<&Arc<record::Home>> = match owner.and_then(|name| state.user(name)) {
        Some(user) if !is_operator => state.homes_of_user(user.id).collect(),
        _ => state.homes().values().collect(),
    };
    homes.retain(|home| {
        !home.is_temporary()
            && owner.is_none_or(|name| home.user == *name)
            && query
                .agent
                .as_ref()
                .is_none_or(|agent| home.files.agent() == Some(agent))
            && snapshot.may(Permission::ReadHome(home))
    });
    homes.sort_by_key(|home| home.id);
    let key = |home: &&Arc<record::Home>| format!("{:020}", home.id.0);
    let (homes, total, next_cursor) = page.take(
        None,
        |keys| {
            homes
                .into_iter()
                .filter(move |home| paging::contains(keys, &key(home)))
        },
        key,
        |home| home.memory(),
    );
    let body = api::HomeList {
        homes: homes.into_iter().map(|home| view_in(state, home)).collect(),
        total,
        next_cursor,
    };
    Ok(snapshot.json(&body))
}

/// Query of `GET /homes/{name}`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct GetHome {
    /// Owner of the home [default: the caller]. Not needed if the name contains `~`.
    user: Option<UserName>,
    /// Answer when it has no `transfer`, but after this time at the latest: up to `5m` [default: immediately]. Check the response.
    #[param(value_type = Option<String>, example = "30s")]
    wait: Option<HumanDuration>,
    /// With `wait`, also answer when the home or its saves have changed after this revision, such as the `X-Regent-Index` of an
    /// earlier response.
    changed_after: Option<Revision>,
}

/// Get a home
///
/// Requires its owner or an operator. A home without an owner requires an admin.
#[utoipa::path(get, path = "/api/v1/homes/{name}", tag = "homes", operation_id = "getHome",
    params(("name" = HomeName, Path, description = "Name of the home"), GetHome),
    responses((status = 200, description = "The home", body = api::Home), ReadProblems))]
pub(super) async fn get(
    request: ReadRequest,
    Name(name): Name<HomeName>,
    Query(query): Query<GetHome>,
    Handle(watch): Handle<RecordWatch>,
) -> Result<Response> {
    let path = Owner { user: query.user }.path(request.caller(), name)?;
    let query = GetQuery::new(query.wait, query.changed_after);
    let authorize = |snapshot: &ReadView| readable(snapshot, &path).map(drop);
    let is_settled = |state: &State| {
        let Ok(home) = state.find_home(&path) else {
            return true;
        };
        let transfer = state
            .saves(&home.id)
            .and_then(|saves| save_status::transfer(saves));
        transfer.is_none() || query.is_newer(state.last_change_of(home))
    };
    let snapshot = query
        .view(&request, &watch, Watched::Any, &authorize, &is_settled)
        .await?;
    let home = readable(&snapshot, &path)?;
    let body = view_in(snapshot.state(), home);
    Ok(snapshot.record(snapshot.state().last_change_of(home), &body))
}

fn readable<'a>(snapshot: &'a ReadView, path: &HomePath) -> Result<&'a record::Home> {
    snapshot.authorize(Permission::ListHomes(Some(&path.user)))?;
    let home = snapshot.state().find_home(path)?;
    snapshot.authorize(Permission::ReadHome(home))?;
    Ok(home)
}

/// Query of `DELETE /homes/{name}`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Deletion {
    /// Owner of the home [default: the caller]. Not needed if the name contains `~`.
    user: Option<UserName>,
    /// Deletes its files and saves for good, also if it is in the trash. Requires the role admin if it has a save.
    #[serde(default)]
    now: bool,
    /// Answer 412 if the home or its saves have changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// Delete a home
///
/// A persistent or saved home stays in the trash for 7 days, as `NAME~ID`. Any other one is `deleting` until its agent has confirmed the
/// deletion. The name is free immediately. Answers 409 `home_in_use` while a session uses it.
#[utoipa::path(delete, path = "/api/v1/homes/{name}", tag = "homes", operation_id = "deleteHome",
    params(("name" = HomeName, Path, description = "Name of the home"), Deletion,
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 202, description = "The home is being deleted", body = api::Home), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<HomeName>,
    Query(Deletion {
        user,
        now,
        unchanged_since,
    }): Query<Deletion>,
    request: WriteRequest,
) -> Result<Response> {
    let operation = if now {
        Guarded::DeleteHome
    } else {
        Guarded::TrashHome
    };
    let change = Change {
        user,
        unchanged_since,
    };
    reply(
        StatusCode::ACCEPTED,
        &change.propose(&request, name, operation).await?,
    )
}

/// Undelete a home
///
/// Takes a home out of the trash, with its snapshots and its history. Answers 409 if another home has its name by now.
#[utoipa::path(post, path = "/api/v1/homes/{name}/undelete", tag = "homes", operation_id = "undeleteHome",
    request_body = Option<api::UndeleteHome>,
    params(("name" = HomeName, Path, description = "Name in the trash, or the former name of the home that was deleted last"), Owner),
    responses((status = 200, description = "The home", body = api::Home), WriteProblems))]
pub(super) async fn undelete(
    Name(name): Name<HomeName>,
    Query(owner): Query<Owner>,
    request: WriteRequest,
) -> Result<Response> {
    let path = owner.path(&request.caller, name)?;
    let api::UndeleteHome { name } = request.json_or_default()?;
    reply(
        StatusCode::OK,
        &request.propose(Operation::UndeleteHome(path, name)).await?,
    )
}

/// Assign a home
///
/// Gives a home to a user as a persistent one, for example an `unknown` home after a restore. The user can then read all
/// its files if the template allows programs now. Requires the role operator, or admin for a home without an owner.
#[utoipa::path(post, path = "/api/v1/homes/{name}/assign", tag = "homes", operation_id = "assignHome",
    request_body = api::AssignHome,
    params(("name" = HomeName, Path, description = "Name of the home"), Change),
    responses((status = 200, description = "The home", body = api::Home), WriteProblems))]
pub(super) async fn assign(
    Name(old_name): Name<HomeName>,
    Query(change): Query<Change>,
    request: WriteRequest,
) -> Result<Response> {
    let api::AssignHome { user, name } = request.json()?;
    let operation = |home| Guarded::AssignHome { home, user, name };
    reply(
        StatusCode::OK,
        &change.propose(&request, old_name, operation).await?,
    )
}

fn reply(status: StatusCode, done: &Committed) -> Result<Response> {
    let home = done.record::<record::Home>()?;
    Ok(response::record(status, done.revision, home.changed, &view(home)))
}

pub(super) fn view_in(state: &State, home: &record::Home) -> api::Home {
    let saves = state.saves(&home.id);
    api::Home {
        saves: saves.map_or_default(|saves| crate::homes::save_status::view(saves, Some(state))),
        bytes: (saves.and_then(|saves| saves.history.latest.as_ref()))
            .map(|save| save.bytes)
            .or(home.bytes),
        session: state.session_in(home).map(|session| session.name.clone()),
        bound: state.is_bound(home),
        ..view(home)
    }
}

pub(super) fn view(home: &record::Home) -> api::Home {
    api::Home {
        name: home.name.clone(),
        id: home.id,
        user: home.user.clone(),
        template: home.template.clone(),
        locked: home.is_locked,
        bound: home.is_bound,
        state: match home.state {
            HomeState::Persistent => api::HomeState::Persistent,
            HomeState::Expiring { .. } | HomeState::Temporary => api::HomeState::Expiring,
            HomeState::Trashed(_) => api::HomeState::Trashed,
            HomeState::Unknown => api::HomeState::Unknown,
            HomeState::Deleting => api::HomeState::Deleting,
        },
        kept_until: home.kept_until().map(Into::into),
        agent_id: home.files.agent().cloned(),
        storage: home.storage.clone(),
        session: None,
        bytes: home.bytes,
        created_at: home.created_at.into(),
        saves: api::HomeSaves::default(),
    }
}
