//! Copies files of sessions as tar archives.
//!
//! The program `tar` of the session creates and extracts the archives. So it has the permissions of the session, and sees the
//! same files as the session's program.

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use regent_types::exec::{Channel, ExecStatus};
use regent_types::stream::ExecRequest;
use regent_types::{Code, SessionName};
use serde::Deserialize;
use utoipa::IntoParams;

use super::program::{RunningProgram, start};
use crate::api::error::{ApiError, Result};
use crate::api::openapi::{ReadProblems, WriteProblems};
use crate::api::query::{Name, Query};
use crate::api::slow_reader::SlowReader;
use crate::app::AppState;
use crate::auth::caller::AuthenticatedCaller;

/// Exit code of the scripts if the file does not exist. `tar` does not use it.
const NO_SUCH_FILE: i32 = 66;
/// Exit code of a shell if it does not find `tar`.
const NO_TAR: i32 = 127;
/// Creates an archive of `$2` in the folder `$1`.
const CREATE: &str = r#"cd -- "$1" 2>/dev/null && { [ -e "$2" ] || [ -L "$2" ]; } || exit 66
exec tar -c -f - -- "$2""#;
/// Extracts an archive into the folder `$1`, with the user of the session as the owner.
const EXTRACT: &str = r#"mkdir -p -- "$1" && cd -- "$1" && exec tar -x -o -f -"#;
/// Maximum size of the errors of `tar` that are shown.
const MAX_ERROR_BYTES: usize = 1_000;

/// Query of `/sessions/{name}/files`.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct FilePath {
    /// Path inside the session: absolute, or relative to the working directory of its programs.
    path: String,
}

/// Download files of a session
///
/// Returns a tar archive with the file or folder under its last name. The connection breaks if a file cannot be read
/// completely. Wakes a hibernated session. The session must contain the program `tar`.
#[utoipa::path(get, path = "/api/v1/sessions/{name}/files", tag = "sessions",
    params(("name" = String, Path, description = "Session name"), FilePath),
    responses((status = 200, description = "The archive", body = Vec<u8>, content_type = "application/x-tar"), ReadProblems))]
pub(crate) async fn download(
    State(app): State<AppState>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    Query(FilePath { path }): Query<FilePath>,
    request: Request,
) -> Result<Response> {
    allow_slow_reader(&request);
    let (folder, file) = split_path(&path)?;
    let script = script(CREATE, &[folder, file], false);
    let mut program = start(&app, &caller, &name, script, format!("read {path}")).await?;
    let mut archive = Output::default();
    let first = archive.next(&mut program).await?;
    if first.is_none() {
        archive.check(&path)?;
    }
    let pieces = stream::unfold(Some((archive, program)), async |state| {
        let (mut archive, mut program) = state?;
        let error = match archive.next(&mut program).await {
            Ok(Some(piece)) => return Some((Ok(piece), Some((archive, program)))),
            Ok(None) => archive.check("").err()?,
            Err(error) => error,
        };
        // Lets hyper send the response so far. It discards its buffer after an error, including the status line.
        tokio::task::yield_now().await;
        Some((Err(error.problem().detail.clone()), None))
    });
    let pieces = stream::iter(first.map(Ok)).chain(pieces);
    let kind = [(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/x-tar"),
    )];
    Ok((kind, Body::from_stream(pieces)).into_response())
}

/// Upload files to a session
///
/// Extracts the tar archive in the body into a folder, which is created if it is missing. Wakes a hibernated session.
/// The session must contain the program `tar`.
#[utoipa::path(put, path = "/api/v1/sessions/{name}/files", tag = "sessions",
    params(("name" = String, Path, description = "Session name"), FilePath),
    request_body(content = Vec<u8>, content_type = "application/x-tar"),
    responses((status = 204, description = "The files were extracted"), WriteProblems))]
pub(crate) async fn upload(
    State(app): State<AppState>,
    caller: AuthenticatedCaller,
    Name(name): Name<SessionName>,
    Query(FilePath { path }): Query<FilePath>,
    request: Request,
) -> Result<Response> {
    allow_slow_reader(&request);
    check_path(&path)?;
    let script = script(EXTRACT, &[&path], true);
    let program = start(&app, &caller, &name, script, format!("wrote to {path}")).await?;
    let RunningProgram {
        mut input,
        mut output,
        client,
    } = program;
    let mut body = request.into_body().into_data_stream();
    let send = async {
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(|error| ApiError::field("body", error.to_string()))?;
            client.record_bytes(bytes.len());
            // An error means that `tar` has ended. Its exit code says why.
            if input.send(Channel::Stdin.number(), &bytes).await.is_err() {
                break;
            }
        }
        let end = [Channel::Stdin.number()];
        let _ = input.send(Channel::Close.number(), &end).await;
        std::future::pending::<Result<()>>().await
    };
    let mut result = Output::default();
    tokio::select! {
        sent = send => sent?,
        received = result.receive(&mut output) => { received?; }
        error = client.ended() => return Err(error),
    }
    result.check(&path)?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

fn allow_slow_reader(request: &Request) {
    if let Some(slow_reader) = request.extensions().get::<SlowReader>() {
        slow_reader.allow();
    }
}

fn script(script: &str, arguments: &[&str], stdin: bool) -> ExecRequest {
    let shell = ["/bin/sh", "-c", script, "sh"];
    ExecRequest {
        command: shell
            .iter()
            .chain(arguments)
            .map(|&word| word.to_owned())
            .collect(),
        tty: false,
        stdin,
        detach: false,
    }
}

fn check_path(path: &str) -> Result<()> {
    if path.is_empty() || path.contains('\0') {
        return Err(ApiError::field("path", "must not be empty or contain a NUL byte"));
    }
    Ok(())
}

/// Splits a path into its folder and its last name.
fn split_path(path: &str) -> Result<(&str, &str)> {
    check_path(path)?;
    let path = match path.trim_end_matches('/') {
        "" => "/",
        path => path,
    };
    Ok(match path.rsplit_once('/') {
        _ if matches!(path.rsplit('/').next(), Some("" | "." | "..")) => (path, "."),
        Some(("", file)) => ("/", file),
        Some((folder, file)) => (folder, file),
        None => (".", path),
    })
}

/// Output of `tar`.
#[derive(Default)]
struct Output {
    errors: Vec<u8>,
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
                    let room = MAX_ERROR_BYTES.saturating_sub(self.errors.len());
                    self.errors.extend_from_slice(&content[..content.len().min(room)]);
                }
                Some(Channel::Status) => {
                    self.status = Some(serde_json::from_slice(&content).map_err(|_| lost())?);
                }
                Some(Channel::Stdin | Channel::Resize | Channel::Signal | Channel::Close) | None => {}
            }
        }
        Ok(None)
    }

    /// Returns an error unless `tar` has succeeded.
    fn check(&self, path: &str) -> Result<()> {
        let errors = String::from_utf8_lossy(&self.errors);
        let errors = errors.trim();
        let Some(status) = &self.status else {
            return Err(ApiError::internal("the program has not ended"));
        };
        let error = match (status.exit_code, &status.error) {
            (0, _) => return Ok(()),
            (_, Some(error)) => ApiError::new(Code::AgentUnreachable, error.clone()),
            (NO_SUCH_FILE, None) => {
                ApiError::new(Code::FileNotFound, format!("the session has no file {path}"))
            }
            (NO_TAR, None) => ApiError::new(
                Code::WrongState,
                "the session has no shell or no program `tar`, which copies the files",
            ),
            _ if errors.contains("ermission denied") => ApiError::forbidden(errors),
            // GNU tar has this exit code if a file changed while it was read.
            (1, None) if errors.contains("changed as we read it") => return Ok(()),
            (code, None) => ApiError::new(
                Code::WrongState,
                format!("tar failed with exit code {code}: {errors}"),
            ),
        };
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_split_into_folder_and_name() {
        for (path, expected) in [
            ("/etc/hosts", ("/etc", "hosts")),
            ("/etc/", ("/", "etc")),
            ("notes", (".", "notes")),
            ("a/b//", ("a", "b")),
            ("/", ("/", ".")),
            (".", (".", ".")),
            ("a/..", ("a/..", ".")),
        ] {
            assert_eq!(split_path(path).unwrap(), expected, "{path:?}");
        }
        assert!(split_path("").is_err());
    }
}
