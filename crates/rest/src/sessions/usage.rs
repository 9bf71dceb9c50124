//! Serves `/sessions/{name}/usage`: the agent measures a session, and sends the result through a stream.
//!
//! Invariant: a measurement writes nothing to the log, does not count as use, and does not wake the session. It needs no
//! audit, because no byte of the client reaches the session, and only four numbers leave it.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{Name, Query, Read};
use regent_node::api::response;
use regent_node::api::stream_limiter::StreamLimiter;
use regent_node::request::ReadRequest;
use regent_session_streams::relay::broker::StreamBroker;
use regent_session_streams::relay::reasons::{agent_offline, describe};
use regent_session_streams::relay::usage;
use regent_state::Permission;
use regent_state::record::Session;
use regent_types::observe::SessionUsage;
use regent_types::{Code, SessionName};

static MEASUREMENTS: StreamLimiter = StreamLimiter::new("measurements in progress");

/// Measure a session
///
/// CPU, memory, processes and disk space, measured now by its agent. Takes one or two seconds. Answers 409 unless the session runs. Does
/// not wake the session, and does not count as its use.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/usage", tag = "sessions", operation_id = "getSessionUsage",
    params(("name" = SessionName, Path, description = "Session name"), Read),
    responses((status = 200, description = "The usage", body = SessionUsage), ReadProblems))]
pub(crate) async fn get(
    State(broker): State<StreamBroker>,
    request: ReadRequest,
    Name(name): Name<SessionName>,
    Query(read): Query<Read>,
) -> Result<Response> {
    let api = &request.api;
    // The state is not kept during the measurement.
    let (session, revision) = {
        let snapshot = request.view(read).await?;
        let session = find::<Session>(snapshot.state(), &name)?;
        snapshot.authorize(Permission::ReadSession(session))?;
        if !session.state.has_program() {
            let detail = format!("{}; only a running session can be measured", describe(session));
            return Err(ApiError::new(Code::WrongState, detail));
        }
        let now = api.node().cluster_now();
        if let Some(offline) = agent_offline(snapshot.state(), session, now, Duration::ZERO) {
            return Err(offline.into());
        }
        (session.clone(), snapshot.revision())
    };
    let _permit = MEASUREMENTS.open(request.caller())?;
    let usage = usage::measure(&broker, &session).await?;
    Ok(response::json(StatusCode::OK, revision, &usage))
}
