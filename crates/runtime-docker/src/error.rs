//! Classifies errors of the Docker engine and converts them to [`RuntimeError`].

use bollard::errors::Error;
use regent_runtime::RuntimeError;

/// Maximum length of the engine's message. It can contain a path of any length that a session has created.
const MAX_MESSAGE_CHARS: usize = 2000;

/// Returns the HTTP status code if the engine sent a response.
pub(crate) fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

/// Returns whether the object does not exist.
pub(crate) fn is_missing(error: &Error) -> bool {
    status(error) == Some(404)
}

/// Returns whether the object is in use or already exists.
pub(crate) fn is_conflict(error: &Error) -> bool {
    status(error) == Some(409)
}

/// Returns whether the object already is in the requested state.
pub(crate) fn is_unchanged(error: &Error) -> bool {
    status(error) == Some(304)
}

/// Returns the engine's message without the text that the client library adds.
pub(crate) fn message(error: &Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } => {
            message.trim().chars().take(MAX_MESSAGE_CHARS).collect()
        }
        Error::DockerStreamError { error } => error.trim().to_owned(),
        // The library's text names its internals and repeats the cause.
        other => match other.to_string() {
            text if text.contains("(Connect)") => "cannot connect to the Docker engine".to_owned(),
            text => text,
        },
    }
}

/// Returns a function that converts an engine error. `context` says what failed, such as "cannot list containers".
pub(crate) fn engine_error(context: impl Into<String>) -> impl FnOnce(Error) -> RuntimeError {
    let what = context.into();
    move |source| RuntimeError::Engine {
        what,
        // Status 400 is moby's `errdefs.InvalidParameter`, so a retry would fail again. Other errors can be
        // temporary, for example a restart of the engine or a full disk.
        retryable: status(&source) != Some(400),
        source: message(&source).into(),
    }
}
