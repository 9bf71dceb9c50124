//! Copies files of sessions as tar archives.
//!
//! A program in the session creates and extracts the archives ([`regent_types::exec::files`]). So it has the permissions of the
//! session, and sees the same files as the session's program.

use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use regent_node::api::error::{ApiError, Result};
use regent_node::api::openapi::{Binary, ReadProblems, WriteProblems};
use regent_node::api::query::{Name, Query};
use regent_node::api::slow_reader::SlowReader;
use regent_node::auth::caller::AuthenticatedCaller;
use regent_types::exec::files::{DENIED, INVALID_ARCHIVE, NO_SUCH_FILE, READY};
use regent_types::exec::{Channel, ExecStatus};
use regent_types::stream::StreamTarget;
use regent_types::{Code, SessionName};
use serde::Deserialize;
use serde_json::json;
use utoipa::IntoParams;

use crate::Streams;
use crate::program::{RunningProgram, start};

/// Maximum size of the program's messages that are shown. The last ones are kept, because an error follows the notes.
const MAX_MESSAGE_BYTES: usize = 2_000;
/// Part of an archive that arrives before the response starts. Until then, an error has its own status code.
const FIRST_BYTES: usize = 32 << 10;
/// Number of zeros at the end of a complete archive.
const END_MARKER_BYTES: usize = 1_024;
/// Time for which the rest of a failed upload is read. A closed connection would keep the client from seeing the error.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Query of `GET /sessions/{name}/files`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DownloadQuery {
    /// Path inside the session: absolute, or relative to the working directory of its programs.
    path: String,
    /// Append the result as JSON after the last NUL byte of the body, instead of breaking the connection after an error:
    /// a list of notes if the archive is complete, or else a problem document that names the file.
    #[serde(default)]
    result: bool,
}

/// Query of `PUT /sessions/{name}/files`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct UploadQuery {
    /// Path inside the session: absolute, or relative to the working directory of its programs.
    path: String,
    /// Name of the only file or folder at the top of the archive, or `.`. Unless `path` is an existing folder, it is then
    /// the new name of that file or folder, as with `cp`.
    source: Option<String>,
}

/// Download files of a session
///
/// Returns a tar archive with the file or folder under its last name. The connection breaks if a file cannot be read
/// completely. Wakes a hibernated session. On Kubernetes, the image must contain `sh` and `tar`.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/files", tag = "sessions", operation_id = "downloadFiles",
    params(("name" = SessionName, Path, description = "Session name"), DownloadQuery),
    responses((status = 200, description = "The tar archive", body = inline(Binary), content_type = "application/octet-stream"), ReadProblems))]
pub async fn download(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    Query(DownloadQuery { path, result }): Query<DownloadQuery>,
    request: Request,
) -> Result<Response> {
    allow_slow_reader(&request);
    check_path(&path)?;
    let purpose = format!("read {path}");
    let target = StreamTarget::Files(vec!["pack".to_owned(), path]);
    let mut program = start(&streams, &caller, &name, target, purpose).await?;
    let mut archive = Output::default();
    let mut first = Vec::new();
    while first.len() < FIRST_BYTES {
        let Some(piece) = archive.next(&mut program).await? else {
            archive.check()?;
            break;
        };
        first.extend_from_slice(&piece);
    }
    let pieces = stream::unfold(Some((archive, program)), move |state| async move {
        let (mut archive, mut program) = state?;
        let ended = match archive.next(&mut program).await {
            Ok(Some(piece)) => return Some((Ok(piece), Some((archive, program)))),
            Ok(None) => archive.check(),
            Err(error) => Err(error),
        };
        let last = match ended {
            Ok(notes) if result => Ok(json!(notes).to_string().into()),
            Err(error) if result => Ok(format!("\0{}", json!(error.problem())).into()),
            Ok(_) => return None,
            Err(error) => {
                // Lets hyper send the response so far. It discards its buffer after an error, including the status line.
                tokio::task::yield_now().await;
                Err(error.problem().detail.clone())
            }
        };
        Some((last, None))
    });
    let pieces = stream::iter([Ok(Bytes::from(first))]).chain(pieces);
    let kind = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    )];
    Ok((kind, Body::from_stream(pieces)).into_response())
}

/// Upload files to a session
///
/// Extracts the tar archive in the body into a folder, which is created if it is missing. Replaces files only after the
/// complete archive has arrived. Wakes a hibernated session. On Kubernetes, the image must contain `sh`, `tar` and coreutils
/// or busybox.
#[utoipa::path(put, path = "/api/v1/sessions/{name}/files", tag = "sessions", operation_id = "uploadFiles",
    params(("name" = SessionName, Path, description = "Session name"), UploadQuery),
    request_body(content = inline(Binary), content_type = "application/octet-stream"),
    responses((status = 204, description = "The files were extracted"), WriteProblems))]
pub async fn upload(
    State(streams): State<Streams>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    Query(UploadQuery { path, source }): Query<UploadQuery>,
    request: Request,
) -> Result<Response> {
    allow_slow_reader(&request);
    check_path(&path)?;
    let is_name = |name: &str| !matches!(name, "" | "..") && !name.contains(['/', '\0']);
    if !source.as_deref().is_none_or(is_name) {
        return Err(ApiError::field("source", "must be a file name or `.`"));
    }
    let purpose = format!("wrote to {path}");
    let target = StreamTarget::Files(["unpack".to_owned(), path].into_iter().chain(source).collect());
    let mut body = request.into_body().into_data_stream();
    let extracted = match start(&streams, &caller, &name, target, purpose).await {
        Ok(program) => extract(program, &mut body).await,
        Err(error) => Err(error),
    };
    if extracted.is_err() {
        let discard = async move { while let Some(Ok(_)) = body.next().await {} };
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, discard));
    }
    extracted.map(|()| StatusCode::NO_CONTENT.into_response())
}

/// Sends an archive to the program. Ends its input only after a complete archive; otherwise the agent ends the program.
async fn extract(mut program: RunningProgram, body: &mut BodyDataStream) -> Result<()> {
    let mut result = Output::default();
    // Kubernetes loses the exit code of a program that could not start if its input has ended.
    while let Some(piece) = result.next(&mut program).await?
        && piece != READY
    {}
    let RunningProgram {
        mut input,
        mut output,
        client,
    } = program;
    let send = async {
        let mut zeros = 0;
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(|error| ApiError::field("body", error.to_string()))?;
            client.record_bytes(bytes.len());
            let last = bytes.iter().rev().take(END_MARKER_BYTES);
            let last = last.take_while(|byte| **byte == 0).count();
            zeros = if last == bytes.len() { zeros + last } else { last };
            // An error means that the program has ended. Its exit code says why.
            if input.send(Channel::Stdin.number(), &bytes).await.is_err() {
                return std::future::pending().await;
            }
        }
        // `tar` accepts an archive that is cut between two files.
        if zeros < END_MARKER_BYTES {
            return Err(ApiError::field(
                "body",
                "must be a complete tar archive, without compression",
            ));
        }
        let end = [Channel::Stdin.number()];
        let _ = input.send(Channel::Close.number(), &end).await;
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        biased;
        received = result.receive(&mut output) => { received?; }
        error = client.ended() => return Err(error),
        sent = send => sent?,
    }
    result.check().map(drop)
}

fn allow_slow_reader(request: &Request) {
    if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
        slow_reader.allow();
    }
}

fn check_path(path: &str) -> Result<()> {
    if path.is_empty() || path.contains('\0') {
        return Err(ApiError::field("path", "must not be empty or contain a NUL byte"));
    }
    Ok(())
}

/// Output of the program.
#[derive(Default)]
struct Output {
    errors: Vec<u8>,
    /// Number of lines that were removed from the start of `errors`.
    omitted_lines: usize,
    status: Option<ExecStatus>,
}

impl Output {
    /// Returns the next bytes of the archive, or `None` after the end of the program.
    async fn next(&mut self, program: &mut RunningProgram) -> Result<Option<Bytes>> {
        let received = tokio::select! {
            biased;
            error = program.client.ended() => return Err(error),
            received = self.receive(&mut program.output) => received,
        };
        let received = received?;
        program
            .client
            .record_bytes(received.as_ref().map_or(0, Bytes::len));
        Ok(received)
    }

    async fn receive<R: tokio::io::AsyncRead + Unpin>(
        &mut self,
        output: &mut regent_stream::channels::FrameReader<R>,
    ) -> Result<Option<Bytes>> {
        let lost = || ApiError::new(Code::AgentUnreachable, "the agent closed the connection");
        while self.status.is_none() {
            let (channel, content) = output.next().await.ok().flatten().ok_or_else(lost)?;
            match Channel::from_number(channel) {
                Some(Channel::Stdout) => return Ok(Some(content)),
                Some(Channel::Stderr) => {
                    self.errors.extend_from_slice(&content);
                    while self.errors.len() > MAX_MESSAGE_BYTES {
                        // The end of a single long line has the cause.
                        let first = self
                            .errors
                            .trim_ascii_end()
                            .iter()
                            .position(|byte| *byte == b'\n');
                        self.omitted_lines += usize::from(first.is_some());
                        let excess = self.errors.len() - MAX_MESSAGE_BYTES;
                        self.errors.drain(..first.map_or(excess, |end| end + 1));
                    }
                }
                Some(Channel::Status) => {
                    self.status = Some(serde_json::from_slice(&content).map_err(|_| lost())?);
                }
                Some(Channel::Stdin | Channel::Resize | Channel::Signal | Channel::Close) | None => {}
            }
        }
        Ok(None)
    }

    /// Returns the notes of the program if it has succeeded.
    fn check(&self) -> Result<Vec<String>> {
        let errors = String::from_utf8_lossy(&self.errors);
        let lines = errors.lines().filter(|line| !line.is_empty());
        let lines = lines.map(|line| line.trim_start_matches("regent: ").to_owned());
        let omitted = (self.omitted_lines > 0).then(|| format!("{} notes are not shown", self.omitted_lines));
        let lines: Vec<_> = omitted.into_iter().chain(lines).collect();
        let Some(status) = &self.status else {
            return Err(ApiError::new(
                Code::WrongState,
                "the session sent unexpected output",
            ));
        };
        if let Some(error) = &status.error {
            return Err(ApiError::new(Code::AgentUnreachable, error.clone()));
        }
        let code = match u8::try_from(status.exit_code) {
            Ok(0) => return Ok(lines),
            Ok(NO_SUCH_FILE) => Code::FileNotFound,
            Ok(DENIED) => Code::Forbidden,
            Ok(INVALID_ARCHIVE) => Code::InvalidRequest,
            _ => Code::WrongState,
        };
        let detail = match status.exit_code {
            126 | 127 if lines.is_empty() => {
                "the image cannot start the program that copies files; on Kubernetes it needs /bin/sh and tar"
                    .to_owned()
            }
            143 => "the copy was interrupted, because the session stops or restarts".to_owned(),
            137 => "the program that copies files was killed; check the session's memory limit".to_owned(),
            code if lines.is_empty() => format!("the program that copies files failed with exit code {code}"),
            _ => lines.join("\n"),
        };
        Err(ApiError::new(code, detail))
    }
}
