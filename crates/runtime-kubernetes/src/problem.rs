//! Problems that keep a session's pod from running, and whether a start waits for their end.

use std::fmt;

use regent_runtime::{Exit, RuntimeError, SessionRef};

use crate::api::ApiError;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    kind: ProblemKind,
    /// Message of the Kubernetes component that reported the problem.
    message: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(crate) enum ProblemKind {
    /// No node can run the pod.
    #[display("unschedulable")]
    Unschedulable,
    #[display("cannot pull image {image:?}")]
    ImagePull { image: String },
    /// The program does not exist in the image or cannot be executed.
    #[display("cannot execute the program")]
    ProgramNotExecutable,
    #[display("init container {name} {exit}")]
    InitContainerFailed { name: String, exit: Exit },
    /// Any other reason for which the kubelet keeps a container waiting, such as `CreateContainerConfigError`.
    #[display("{reason}")]
    Waiting { reason: String },
}

impl Problem {
    /// Creates a problem. An empty message counts as none.
    pub(crate) fn new(kind: ProblemKind, message: Option<&str>) -> Self {
        let message = message.map(str::trim).filter(|message| !message.is_empty());
        Self {
            kind,
            message: message.map(str::to_owned),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.message {
            Some(message) => write!(f, "{}: {message}", self.kind),
            None => self.kind.fmt(f),
        }
    }
}

/// Converts a rejected creation. An invalid object means that the start request is invalid.
pub(crate) fn create_error(error: ApiError, object: &str, session: &SessionRef) -> RuntimeError {
    if error.is_invalid() {
        return RuntimeError::InvalidSpec {
            session: session.session.clone(),
            reason: error.to_string(),
        };
    }
    error.with_context(format!("cannot create {object}"))
}

/// Lets a start or wake wait after a failed request that may succeed later: a quota is full, or the API server or one of its
/// admission webhooks does not answer. The program may already run, so such a start must not be rolled back.
pub(crate) fn wait_if_temporary(error: RuntimeError) -> RuntimeError {
    match error {
        RuntimeError::Engine {
            what,
            retryable: true,
            source,
        } => RuntimeError::Waiting {
            condition: format!("Kubernetes ({what}: {source})"),
        },
        other => other,
    }
}
