//! Serves the history of a home, and the files in its saves.
//!
//! An agent reads a save, because nodes never decrypt one. Invariant: no name or byte of a file leaves before the
//! access is in the log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{Binary, ReadProblems};
use regent_node::api::query::{Name, Query, Read};
use regent_node::api::response;
use regent_node::api::slow_reader::SlowReader;
use regent_node::api::stream_limiter::StreamLimiter;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_node::request::{ReadRequest, WriteRequest};
use regent_session_streams::Streams;
use regent_session_streams::relay::broker::StreamBroker;
use regent_state::Permission;
use regent_state::limits::cut;
use regent_state::record::{Save, Saves};
use regent_types::save::{Duty, EXPORT_FOLLOWS, ExportForm};
use regent_types::{Code, HomeId, HomeName, SnapshotName, UserName, home as api};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio_util::io::ReaderStream;
use utoipa::IntoParams;

use super::snapshots::{Selection, read};
use super::{Owner, save_status};

static EXPORTS: StreamLimiter = StreamLimiter::new("exports").with_limit_each(4);
const READ_BYTES: usize = 64 << 10;
/// As `PATH_MAX` of Linux.
const MAX_PATH_BYTES: usize = 4_096;
/// Size and timeout of a listing or an error that an agent has begun to send.
const MAX_ANSWER_BYTES: u64 = 16 << 20;
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);

/// Query of the requests about a part of a save.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Part {
    /// Owner of the home [default: the caller].
    user: Option<UserName>,
    /// Name of a snapshot, or of a save in the history [default: the save of `savedAt`].
    snapshot: Option<SnapshotName>,
    /// File or folder, relative to the home [default: the whole home].
    #[serde(default)]
    path: String,
    /// Lets an export leave out the files that are damaged in all stores. Its last file, `DAMAGED-FILES.txt`, then names them.
    #[serde(default)]
    skip_damaged: bool,
}

/// List the saves of a home
///
/// Returns its snapshots, its last 12 saves, and the last one of each of 24 hours and 7 days. Answers 409 if it is not saved.
#[utoipa::path(get, path = "/api/v1/homes/{name}/history", tag = "homes", operation_id = "getHomeHistory",
    params(("name" = HomeName, Path, description = "Name of the home"), Owner),
    responses((status = 200, description = "The saves", body = api::HomeHistory), ReadProblems))]
pub(crate) async fn home_history(
    request: ReadRequest,
    Name(name): Name<HomeName>,
    Query(owner): Query<Owner>,
) -> Result<Response> {
    let view = request.view(Read::default()).await?;
    let path = owner.path(&view.caller, name)?;
    view.authorize(Permission::ListHomes(Some(&path.user)))?;
    let record = view.state().find_home(&path)?;
    view.authorize(Permission::ReadHome(record))?;
    let home = view.state().require_saved(record)?;
    let mut saves: Vec<_> = home
        .saves
        .history
        .named()
        .map(|one| save_status::snapshot(one, Some(view.state())))
        .collect();
    saves.sort_by_key(|save| save.created_at);
    saves.reverse();
    Ok(response::json(
        StatusCode::OK,
        view.revision(),
        &api::HomeHistory { saves },
    ))
}

/// List a folder of a save
///
/// Needs the same rights as an export, and no session. Answers 409 if the save does not have the path.
#[utoipa::path(get, path = "/api/v1/homes/{name}/files", tag = "homes", operation_id = "listSavedFiles",
    params(("name" = HomeName, Path, description = "Name of the home"), Part),
    responses((status = 200, description = "The entries", body = api::SavedFolder), ReadProblems))]
pub(crate) async fn list_saved_files(
    State(streams): State<Streams>,
    Name(name): Name<HomeName>,
    Query(part): Query<Part>,
    request: WriteRequest,
) -> Result<Response> {
    let _permit = EXPORTS.open(&request.caller)?;
    let stream = open(&streams.broker, &request, name, part, ExportForm::Listing)
        .await?
        .stream;
    let folder: api::SavedFolder =
        serde_json::from_slice(&read_answer(stream).await?).map_err(|_| broken())?;
    Ok(response::json(
        StatusCode::OK,
        request.api.node().view().revision,
        &folder,
    ))
}

/// Export a home, a folder or a file
///
/// Returns a tar archive, which an agent reads from the store. Its paths begin with the last name of `path`. The
/// connection breaks if the archive is incomplete. If the save itself lacks files, the header `X-Regent-Skipped` names them.
/// Needs the same rights as copying files from a session.
#[utoipa::path(get, path = "/api/v1/homes/{name}/export", tag = "homes", operation_id = "exportHome",
    params(("name" = HomeName, Path, description = "Name of the home"), Part),
    responses((status = 200, description = "The tar archive", body = inline(Binary), content_type = "application/octet-stream"), ReadProblems))]
pub(crate) async fn export_home(
    State(streams): State<Streams>,
    Name(name): Name<HomeName>,
    Query(part): Query<Part>,
    reader: Option<Extension<SlowReader>>,
    request: WriteRequest,
) -> Result<Response> {
    let permit = EXPORTS.open(&request.caller)?;
    let form = if part.skip_damaged {
        ExportForm::IntactFiles
    } else {
        ExportForm::Archive
    };
    let Opened {
        home,
        skipped,
        stream,
    } = open(&streams.broker, &request, name, part, form).await?;
    let pieces = ReaderStream::with_capacity(stream, READ_BYTES).inspect(move |_| _ = &permit);
    reader.inspect(|reader| reader.allow());
    let api = request.api.clone();
    let caller = request.caller.clone();
    let pieces = pieces.map(move |piece| {
        let state = &api.node().view().state;
        let caller = caller.revalidate(state, api.node().cluster_now()).ok();
        let is_allowed =
            |(caller, home): (AuthenticatedCaller, &Arc<_>)| caller.may(state, Permission::ExportHome(home));
        if caller.zip(state.home(&home)).is_some_and(is_allowed) && !streams.clients.is_cut_off() {
            piece
        } else {
            Err(io::Error::other("the access to the home may have been revoked"))
        }
    });
    let mut response = (
        [(header::CONTENT_TYPE, "application/octet-stream")],
        Body::from_stream(pieces),
    )
        .into_response();
    if let Some(skipped) = skipped {
        let value = HeaderValue::from_bytes(skipped.replace(char::is_control, " ").as_bytes())
            .expect("a header takes any text without control characters");
        response.headers_mut().insert(api::SKIPPED_HEADER, value);
    }
    Ok(response)
}

/// A save that an agent has begun to send.
struct Opened<S> {
    home: HomeId,
    /// Entries that the save lacks, as a text.
    skipped: Option<String>,
    stream: S,
}

/// Lets the agent of a home read a part of a save. Returns its stream once the output has begun.
async fn open(
    broker: &StreamBroker,
    request: &WriteRequest,
    name: HomeName,
    part: Part,
    form: ExportForm,
) -> Result<Opened<impl AsyncRead + Unpin + use<>>> {
    let Part {
        user, snapshot, path, ..
    } = part;
    if path.len() > MAX_PATH_BYTES {
        return Err(ApiError::field(
            "path",
            format!("has more than {MAX_PATH_BYTES} bytes"),
        ));
    }
    let purpose = match form {
        ExportForm::Archive | ExportForm::IntactFiles => "exported its files",
        ExportForm::Listing => "listed its files",
    };
    let (home, save) = read(request, name, Selection { user, snapshot }, purpose).await?;
    let duty = Duty::Export {
        save: save.id.clone(),
        path,
        form,
    };
    let job = request
        .api
        .node()
        .view()
        .state
        .job_with(&home, duty, Some(&save.repository));
    let agent = home.saves.jobs.reader.as_ref().unwrap_or(&home.saves.writer);
    let mut stream = broker.open_export(agent, job).await?;
    if stream.read_u8().await.map_err(|_| broken())? == EXPORT_FOLLOWS {
        return Ok(Opened {
            home: home.saves.id,
            skipped: skipped_by(&save, &home.saves),
            stream,
        });
    }
    let error = String::from_utf8_lossy(&read_answer(stream).await?).replace(char::is_control, " ");
    Err(ApiError::new(
        Code::WrongState,
        format!("cannot read the save: {}", cut(error)),
    ))
}

/// Returns the entries that a save lacks. The log has their names only for the latest save.
fn skipped_by(save: &Save, saves: &Saves) -> Option<String> {
    if !save.is_partial {
        return None;
    }
    let history = &saves.history;
    let is_latest = history.latest.as_ref().is_some_and(|latest| latest.id == save.id);
    Some(if is_latest && !history.skipped.is_empty() {
        history.skipped.clone()
    } else {
        "their names are no longer known".to_owned()
    })
}

async fn read_answer(stream: impl AsyncRead + Unpin) -> Result<Vec<u8>> {
    let mut answer = Vec::new();
    match tokio::time::timeout(
        ANSWER_TIMEOUT,
        stream.take(MAX_ANSWER_BYTES).read_to_end(&mut answer),
    )
    .await
    {
        Ok(Ok(_)) => Ok(answer),
        Ok(Err(_)) | Err(_) => Err(broken()),
    }
}

fn broken() -> ApiError {
    ApiError::new(
        Code::WrongState,
        "the agent of the home cannot read the save; operators find the cause in its log",
    )
}
