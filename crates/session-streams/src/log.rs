//! Serves the logs of sessions.

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures::stream;
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::ReadProblems;
use regent_node::api::query::{Name, Query};
use regent_node::api::slow_reader::SlowReader;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_state::operation::SessionAccess;
use regent_types::duration::HumanDuration;
use regent_types::stream::{LogRequest, StreamTarget};
use regent_types::{Code, LogTime, SessionName};
use serde::Deserialize;
use tokio::io::AsyncReadExt as _;
use utoipa::IntoParams;

use crate::Streams;
use crate::access::admit;
use crate::relay::broker::{SessionStream, SessionTarget};
use crate::relay::clients::StreamClient;
use crate::wake::{open_stream, session_of};

/// Size of the pieces in which a log is sent.
const PIECE_BYTES: usize = 64 << 10;

/// Query of `GET /sessions/{name}/logs`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadLog {
    /// Continue with new lines until the session ends [default: false].
    #[serde(default)]
    follow: bool,
    /// Only this many lines before the end of the log.
    tail: Option<u64>,
    /// Only lines of this time or later: an RFC 3339 time, or a duration before now, such as `5m`.
    since: Option<String>,
    /// Log of the previous start of the session [default: false].
    #[serde(default)]
    previous: bool,
    /// Begin each line with its time in RFC 3339 and a space [default: false]. To continue a log, repeat the request with the
    /// time of the last line as `since`.
    #[serde(default)]
    timestamps: bool,
}

/// Read the log of a session
///
/// Standard output and standard error of the session's program. Ended sessions keep the last MiB for 24 hours. Does not wake
/// the session.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/logs", tag = "sessions", operation_id = "getSessionLogs",
    params(("name" = SessionName, Path, description = "Session name"), ReadLog),
    responses((status = 200, description = "The lines", body = String, content_type = "text/plain"), ReadProblems))]
pub async fn read(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    Query(query): Query<ReadLog>,
    request: Request,
) -> Result<Response> {
    let since = query.since.as_deref().map(parse_since).transpose()?;
    let session = session_of(&streams.api, &caller, &name, &SessionAccess::Log).await?;
    let log = LogRequest {
        follow: query.follow,
        tail: query.tail,
        since,
        previous: query.previous,
    };
    if session.agent.is_none() {
        let detail = match session.state.sleep() {
            Some(_) => format!("session {name} is stopped, and has no log until it wakes"),
            None => format!("session {name} has not started yet"),
        };
        return Err(ApiError::new(Code::LogNotFound, detail));
    }
    let client = admit(&streams, &caller, &session, SessionAccess::Log).await?;
    let target = SessionTarget {
        session: name,
        start: session.start(),
        target: StreamTarget::Log(log),
    };
    let stream = open_stream(&streams, &caller, &target).await?;
    if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
        slow_reader.allow();
    }
    let lines = LogBody {
        stream,
        client,
        removed: if query.timestamps { 0 } else { LogTime::LENGTH + 1 },
        left: if query.timestamps { 0 } else { LogTime::LENGTH + 1 },
    };
    let pieces = stream::unfold(lines, |mut lines| async {
        let piece = lines.next().await.transpose()?;
        Some((piece, lines))
    });
    let mut response = Response::new(Body::from_stream(pieces));
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

fn parse_since(text: &str) -> Result<LogTime> {
    if let Ok(HumanDuration(ms)) = text.parse() {
        let now = LogTime::now().unix_ns();
        return Ok(LogTime::from_unix_ns((now - i128::from(ms) * 1_000_000).max(0)));
    }
    text.parse()
        .map_err(|_| ApiError::field("since", "must be a duration such as 5m, or an RFC 3339 time"))
}

/// Lines on their way to a client.
struct LogBody {
    stream: SessionStream,
    client: StreamClient,
    /// Bytes to remove from the start of each line.
    removed: usize,
    /// Bytes of the current line that are still to be removed.
    left: usize,
}

impl LogBody {
    async fn next(&mut self) -> std::result::Result<Option<Bytes>, axum::BoxError> {
        loop {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            let size = tokio::select! {
                biased;
                error = self.client.ended() => return Err(error.problem().detail.clone().into()),
                read = self.stream.read_buf(&mut piece) => read?,
            };
            if size == 0 {
                return Ok(None);
            }
            if self.removed > 0 {
                piece = self.without_times(&piece);
            }
            if !piece.is_empty() {
                return Ok(Some(piece.into()));
            }
        }
    }

    fn without_times(&mut self, piece: &[u8]) -> Vec<u8> {
        let mut text = Vec::with_capacity(piece.len());
        for part in piece.split_inclusive(|byte| *byte == b'\n') {
            let start = self.left.min(part.len());
            text.extend_from_slice(&part[start..]);
            self.left = if part.ends_with(b"\n") {
                self.removed
            } else {
                self.left - start
            };
        }
        text
    }
}
