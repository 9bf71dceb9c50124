//! Connects WebSocket clients to TCP ports of sessions.

use std::io;

use axum::extract::{Request, State};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{NoQuery, PathParams};
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::operation::SessionAccess;
use regent_stream::ByteStream;
use regent_types::SessionName;
use regent_types::stream::{PortTarget, StreamTarget};
use tokio::time::timeout;
use tracing::Instrument as _;

use crate::access::{admit, check_port};
use crate::relay::broker::SessionTarget;
use crate::upgrade::upgrade;
use crate::wake::{IfHibernated, open_stream, wait_until_running};
use crate::{REASON_TIMEOUT, Streams, spawn};

/// Connect to a port of a session
///
/// Upgrades the request to a WebSocket. Its binary messages are the bytes of a TCP connection to that port. The text
/// message `end` ends one direction. Wakes a hibernated session and waits up to 30 s until it runs. Port 0 is the main port
/// of the template. Answers 502 if no program listens on the port. If the node ends the connection, for example because
/// the session hibernates, its close frame has the code 1011 and the reason. Other text messages get the code 1003, and
/// invalid frames 1002. With `allowExec: false`, users get 403 for a port that the template does not list.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/ports/{port}", tag = "sessions", operation_id = "connectPort",
    params(("name" = SessionName, Path, description = "Session name"),
        ("port" = u16, Path, minimum = 1, maximum = 65535, description = "TCP port inside the session")),
    responses((status = 101, description = "Switched to WebSocket"), ReadProblems))]
pub async fn connect(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    PathParams([name, port]): PathParams<2>,
    _: NoQuery,
    request: Request,
) -> Result<Response> {
    let name: SessionName = name
        .parse()
        .map_err(|error| ApiError::field("name", format!("{error}")))?;
    let port: u16 = port
        .parse()
        .map_err(|_| ApiError::field("port", "must be a port: 0 to 65535"))?;
    let (response, upgraded) = upgrade(request)?;
    let main_or_other = PortTarget((port != 0).then_some(port));
    let session = wait_until_running(
        &streams.api,
        &caller,
        &name,
        &SessionAccess::Ports,
        Some(main_or_other),
        IfHibernated::Wake,
    )
    .await?;
    if port != 0 {
        check_port(&streams.api, &caller, &session, port)?;
    }
    let client = admit(&streams, &caller, &session, SessionAccess::Ports).await?;
    let target = SessionTarget {
        session: name.clone(),
        start: session.start(),
        target: StreamTarget::Port(main_or_other),
    };
    let stream = open_stream(&streams, &caller, &target).await?;
    let serve = async move {
        let Ok(connection) = upgraded.await else { return };
        let mut connection = ByteStream::server(TokioIo::new(connection));
        let copied = regent_stream::copy(&mut connection, stream, |_, count| client.record_bytes(count));
        let failure = tokio::select! {
            copied = copied => copied.err().map(|error| describe(&error)),
            error = client.ended() => Some(error.problem().detail.clone()),
        };
        tracing::debug!(error = failure, "stream ended");
        let close = async {
            match failure {
                Some(reason) => connection.abort(&reason).await?,
                None => connection.close().await?,
            }
            connection.linger().await
        };
        let _ = timeout(REASON_TIMEOUT, close).await;
    };
    spawn(serve.instrument(tracing::debug_span!("port", session = %name, port)));
    Ok(response)
}

/// Describes why the connection to a program failed.
pub(super) fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
            "the connection to the session's agent broke".to_owned()
        }
        _ => error.to_string(),
    }
}
