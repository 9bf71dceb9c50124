//! An attempt to register and connect the agent, and the reasons why it can fail.

use futures::future::BoxFuture;
use regent_client::{Error as ClientError, WebSocketError};
use regent_types::{ClusterId, Code, FencingToken, Problem};

use crate::connection::Connection;
use regent_runtime::{Observed, RuntimeError};

/// A running connection attempt.
pub(crate) type ConnectAttempt = BoxFuture<'static, Result<NewConnection, ConnectError>>;

/// Result of a successful attempt.
pub(crate) struct NewConnection {
    pub(crate) connection: Connection,
    /// All sessions of the runtime.
    pub(crate) found: Vec<Observed>,
    /// Cluster id, if the agent had to request it.
    pub(crate) cluster: Option<ClusterId>,
}

/// Reason why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("failed to register: {}", with_tls_failure(.0))]
    Register(#[source] ClientError),
    /// The cluster id could not be requested. A shared runtime needs it to find the agent's sessions.
    #[error("failed to get the cluster id: {}", with_tls_failure(.0))]
    Cluster(#[source] ClientError),
    #[error("the node is not part of a cluster yet")]
    Forming,
    /// The runtime failed to list its sessions.
    #[error("failed to list sessions: {0}")]
    Runtime(#[source] RuntimeError),
    #[error("failed to connect: {0}")]
    Dial(#[source] WebSocketError),
}

impl ConnectError {
    /// Returns whether the node does not know the agent.
    pub(crate) fn is_unknown_agent(&self) -> bool {
        matches!(self, Self::Dial(WebSocketError::Refused { status, .. }) if status.as_u16() == 404)
    }

    /// If the agent's cluster has deleted it, returns an upper bound of the tokens of its leaders, or 0 without one.
    pub(crate) fn deletion(&self) -> Option<FencingToken> {
        let Self::Dial(WebSocketError::Refused { status, body }) = self else {
            return None;
        };
        let problem: Problem = serde_json::from_str(body).ok()?;
        let last_token = problem.extra.get("lastToken").and_then(serde_json::Value::as_u64);
        (status.as_u16() == 410 && problem.code == Code::Gone).then(|| FencingToken(last_token.unwrap_or(0)))
    }

    /// Returns whether the control plane rejected the agent's token.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::Register(error) | Self::Cluster(error) => {
                error.problem().is_some_and(|p| matches!(p.status, 401 | 403))
            }
            Self::Dial(WebSocketError::Refused { status, .. }) => matches!(status.as_u16(), 401 | 403),
            Self::Dial(
                WebSocketError::TimedOut
                | WebSocketError::Failed(_)
                | WebSocketError::Lost(_)
                | WebSocketError::Malformed(_),
            )
            | Self::Forming
            | Self::Runtime(_) => false,
        }
    }
}

/// Returns the error text, with an explanation if TLS failed.
fn with_tls_failure(error: &ClientError) -> String {
    match error.tls_failure() {
        Some(why) => format!("{error}: {why}"),
        None => error.to_string(),
    }
}
