//! Serves the requests about the saves of a home: save, revert, copy and key.
//!
//! The first three return before agents have done the work. Clients then follow `saving` or `transfer` of the home.

use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::query::{Name, Query};
use regent_node::api::response;
use regent_node::request::WriteRequest;
use regent_state::operation::{Guarded, SaveRequest};
use regent_state::record::{self, Save};
use regent_state::{Operation, SavedHome};
use regent_types::{Code, HomeName, Revision, SnapshotName, UserName, home as api};
use serde::Deserialize;
use utoipa::IntoParams;

use super::{Change, Owner, view_in};

/// Query of the requests that read one save.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Selection {
    /// Owner of the home [default: the caller].
    pub(crate) user: Option<UserName>,
    /// Name of a snapshot, or of a save in the history [default: the save of `savedAt`].
    pub(crate) snapshot: Option<SnapshotName>,
}

/// Save a home now
///
/// The save is committed when `saving` and `saveLost` are `false`. A `saveError` before that means that it has failed. Answers
/// 409 if the home is not saved or its agent is offline, and 403 `quota_exceeded` for one snapshot too many.
#[utoipa::path(post, path = "/api/v1/homes/{name}/save", tag = "homes", operation_id = "saveHome",
    request_body = api::SaveHome,
    params(("name" = HomeName, Path, description = "Name of the home"), Change),
    responses((status = 202, description = "The home", body = api::Home), WriteProblems))]
pub(crate) async fn save_home(
    Name(name): Name<HomeName>,
    Query(change): Query<Change>,
    request: WriteRequest,
) -> Result<Response> {
    let api::SaveHome { snapshot } = request.json_or_default()?;
    respond(
        &request,
        change,
        name,
        SaveRequest::Save(snapshot),
        StatusCode::ACCEPTED,
    )
    .await
}

/// Revert a home to a snapshot
///
/// Ends the program of its session, keeps the current files as the snapshot `before-revert-TIME`, restores, and starts the program
/// again. The revert is cancelled if the current files cannot be saved.
#[utoipa::path(post, path = "/api/v1/homes/{name}/revert", tag = "homes", operation_id = "revertHome",
    request_body = api::RevertHome,
    params(("name" = HomeName, Path, description = "Name of the home"), Change),
    responses((status = 202, description = "The home", body = api::Home), WriteProblems))]
pub(crate) async fn revert_home(
    Name(name): Name<HomeName>,
    Query(change): Query<Change>,
    request: WriteRequest,
) -> Result<Response> {
    let api::RevertHome { snapshot } = request.json()?;
    respond(
        &request,
        change,
        name,
        SaveRequest::Revert(snapshot),
        StatusCode::ACCEPTED,
    )
    .await
}

/// Clone a home
///
/// Creates a persistent home of the same user and template from a save. A session can be created in it immediately.
#[utoipa::path(post, path = "/api/v1/homes/{name}/clone", tag = "homes", operation_id = "cloneHome",
    request_body = api::CloneHome,
    params(("name" = HomeName, Path, description = "Name of the home"), Change),
    responses((status = 201, description = "The new home", body = api::Home), WriteProblems))]
pub(crate) async fn clone_home(
    Name(name): Name<HomeName>,
    Query(change): Query<Change>,
    request: WriteRequest,
) -> Result<Response> {
    let api::CloneHome { name: new, snapshot } = request.json()?;
    respond(
        &request,
        change,
        name,
        SaveRequest::Copy(snapshot, new),
        StatusCode::CREATED,
    )
    .await
}

/// Query of the deletion of a snapshot.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Deletion {
    /// Owner of the home [default: the caller].
    user: Option<UserName>,
    /// Name of a snapshot, or of a save in the history.
    snapshot: SnapshotName,
    /// Answer 412 if the home or its saves have changed after this revision, such as the `X-Regent-Index` of a read.
    #[param(value_type = Option<u64>)]
    unchanged_since: Option<Revision>,
}

/// Delete a snapshot
///
/// An automatic save requires the role admin.
#[utoipa::path(delete, path = "/api/v1/homes/{name}/snapshots", tag = "homes", operation_id = "deleteSnapshot",
    params(("name" = HomeName, Path, description = "Name of the home"), Deletion),
    responses((status = 200, description = "The home", body = api::Home), WriteProblems))]
pub(crate) async fn delete_snapshot(
    Name(name): Name<HomeName>,
    Query(Deletion {
        user,
        snapshot,
        unchanged_since,
    }): Query<Deletion>,
    request: WriteRequest,
) -> Result<Response> {
    respond(
        &request,
        Change {
            user,
            unchanged_since,
        },
        name,
        SaveRequest::DeleteSnapshot(snapshot),
        StatusCode::OK,
    )
    .await
}

/// Dismiss the notices of a home
///
/// Empties `notices`. Rescued snapshots stay.
#[utoipa::path(delete, path = "/api/v1/homes/{name}/notices", tag = "homes", operation_id = "dismissHomeNotices",
    params(("name" = HomeName, Path, description = "Name of the home"), Change),
    responses((status = 200, description = "The home", body = api::Home), WriteProblems))]
pub(crate) async fn dismiss_notices(
    Name(name): Name<HomeName>,
    Query(change): Query<Change>,
    request: WriteRequest,
) -> Result<Response> {
    respond(
        &request,
        change,
        name,
        SaveRequest::DismissNotices,
        StatusCode::OK,
    )
    .await
}

/// Get the key of a home
///
/// With it and access to the store, `restic` restores the home without a cluster. Needs the same rights as an export.
#[utoipa::path(get, path = "/api/v1/homes/{name}/key", tag = "homes", operation_id = "getHomeKey",
    params(("name" = HomeName, Path, description = "Name of the home"), Selection),
    responses((status = 200, description = "The key", body = api::HomeKey), ReadProblems))]
pub(crate) async fn home_key(
    Name(name): Name<HomeName>,
    Query(selection): Query<Selection>,
    request: WriteRequest,
) -> Result<Response> {
    let (home, save) = read(&request, name, selection, "read its key").await?;
    let view = request.api.node().view();
    let repository = view.state.require::<record::Repository>(&save.repository)?;
    if !repository.is_of(home.saves.id) {
        let why = "this save is in the repository of the home from which it was copied; run a session in the copy first, or export it";
        return Err(regent_state::Rejection::WrongState(why.to_owned()).into());
    }
    let mut stores: Vec<_> = view
        .state
        .stores()
        .filter(|(_, store)| repository.mirrors.contains_key(&store.id))
        .collect();
    stores.sort_by_key(|(_, store)| {
        (
            !repository.mirrors[&store.id].has(save.number),
            store.problem.is_some(),
        )
    });
    // The key has only one path.
    let best = stores.first().map(|(_, store)| &store.location);
    stores.retain(|(_, store)| Some(&store.location) == best);
    let key = api::HomeKey {
        repository: format!(
            "{}/{}",
            stores.first().map_or("LOST-STORE", |(_, store)| &store.location),
            repository.id
        ),
        password: view.state.password_of(&repository.id).unwrap_or_default(),
        save: save.id,
        nodes: stores.iter().map(|(node, _)| *node).collect(),
    };
    Ok(response::json(StatusCode::OK, view.revision, &key))
}

/// Returns a save after the access to it is in the log.
pub(crate) async fn read(
    request: &WriteRequest,
    name: HomeName,
    Selection { user, snapshot }: Selection,
    purpose: &str,
) -> Result<(SavedHome, Save)> {
    let path = Owner { user }.path(&request.caller, name)?;
    let done = request
        .propose(Operation::RequestSave(
            path,
            SaveRequest::Read(purpose.to_owned()),
        ))
        .await?;
    let home = request
        .api
        .read()
        .await?
        .state
        .require_saved(done.record::<record::Home>()?)?;
    let save = home.saves.select(snapshot.as_ref())?.clone();
    Ok((home, save))
}

async fn respond(
    request: &WriteRequest,
    change: Change,
    name: HomeName,
    asked: SaveRequest,
    status: StatusCode,
) -> Result<Response> {
    let operation = |path| Guarded::RequestSave(path, asked);
    let done = change.propose(request, name, operation).await?;
    // The write is committed, so a failure must not look as if it were not.
    let view = request
        .api
        .read()
        .await
        .map_err(|error| ApiError::new(Code::OutcomeUnknown, error.to_string()))?;
    Ok(response::json(
        status,
        done.revision,
        &view_in(&view.state, done.record::<record::Home>()?),
    ))
}
