//! Errors of API calls.

use regent_types::command::Command;
use regent_types::session::Session;
use regent_types::{Code, Problem, SessionName};

/// Error of an API call, after all retries.
///
/// Every call can fail because no node answers, because the token is invalid ([`Code::Unauthenticated`]), or because the
/// cluster is unavailable ([`Error::is_retryable`]). Each method lists its other errors.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster rejected the request. [`Error::code`] returns the reason.
    #[error("{0}")]
    Problem(Box<Problem>),
    /// No server accepted a connection or answered in time.
    #[error(
        "no server answered ({}){}",
        servers.join(", "),
        if *maybe_applied { "; the request may have been applied" } else { "" }
    )]
    Unreachable {
        /// Servers of the client.
        servers: Vec<String>,
        /// True if a server may have received and applied the request.
        maybe_applied: bool,
        /// Error of the last attempt.
        #[source]
        source: reqwest::Error,
    },
    /// The response did not come from a Regent node. Check the URL and the proxies.
    #[error("{server} did not answer like a Regent node; check its URL: status {status}: {body}")]
    UnexpectedResponse {
        /// Server that was called.
        server: String,
        /// HTTP status.
        status: u16,
        /// First characters of the response.
        body: String,
    },
    /// The response has an unexpected format. The server may run a newer version than this client.
    #[error("cannot parse the response of {server}; it may run a newer version")]
    InvalidResponse {
        /// Server that was called.
        server: String,
        /// Error of the parser.
        #[source]
        source: serde_json::Error,
    },
    /// A session ended or is being stopped, so it will not run. Contains its latest record.
    #[error("session {} is {}: {}", .0.name, .0.state.as_str(), .0.reason)]
    SessionEnded(Box<Session>),
    /// A session ended while the client waited for it, and a later session has its name.
    #[error("session {0} has ended, and a later session has its name")]
    SessionReplaced(SessionName),
    /// A command has failed, has expired or was cancelled. Contains its latest record.
    #[error(
        "command {} ended as {}: {}",
        .0.command_id,
        .0.status.as_str(),
        .0.error.as_deref().unwrap_or("it did not start in time")
    )]
    CommandFailed(Box<Command>),
    /// A command has completed, but the cluster does not have its result.
    #[error(
        "command {} has completed, but {}",
        .0.command_id,
        .0.error.as_deref().unwrap_or("its result was removed to free memory")
    )]
    ResultRemoved(Box<Command>),
    /// The connection to a program in a session broke, or its agent failed. The program may have run.
    #[error("{0}")]
    Program(String),
    /// An argument is invalid, such as a server URL, the API token or a certificate file. Nothing was sent.
    #[error("{0}")]
    Configuration(String),
}

impl Error {
    /// Returns a description of the TLS error that caused this error, or `None` if it has another cause.
    pub fn tls_failure(&self) -> Option<String> {
        let first: &(dyn std::error::Error + 'static) = self;
        std::iter::successors(Some(first), |error| error.source())
            .find_map(|cause| regent_tls::explain(cause.downcast_ref::<std::io::Error>()?))
    }

    /// Returns whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Problem(problem) => matches!(problem.status, 429 | 503 | 504),
            Self::Unreachable { .. } => true,
            Self::UnexpectedResponse { status, .. } => *status >= 500,
            Self::InvalidResponse { .. }
            | Self::SessionEnded(_)
            | Self::SessionReplaced(_)
            | Self::CommandFailed(_)
            | Self::ResultRemoved(_)
            | Self::Program(_)
            | Self::Configuration(_) => false,
        }
    }

    /// Returns whether the cluster may have applied the request although the call failed.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Problem(problem) => problem.status == 504,
            Self::Unreachable { maybe_applied, .. } => *maybe_applied,
            // A proxy may have forwarded the request, and an invalid response may follow a successful write.
            Self::UnexpectedResponse { .. } | Self::InvalidResponse { .. } | Self::Program(_) => true,
            Self::SessionEnded(_)
            | Self::SessionReplaced(_)
            | Self::CommandFailed(_)
            | Self::ResultRemoved(_)
            | Self::Configuration(_) => false,
        }
    }

    /// Returns the error code if the cluster rejected the request.
    pub fn code(&self) -> Option<Code> {
        self.problem().map(|problem| problem.code)
    }

    /// Returns the problem document if the cluster rejected the request.
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Problem(problem) => Some(problem),
            Self::Unreachable { .. }
            | Self::UnexpectedResponse { .. }
            | Self::InvalidResponse { .. }
            | Self::SessionEnded(_)
            | Self::SessionReplaced(_)
            | Self::CommandFailed(_)
            | Self::ResultRemoved(_)
            | Self::Program(_)
            | Self::Configuration(_) => None,
        }
    }
}
