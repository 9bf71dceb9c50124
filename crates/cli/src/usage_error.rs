//! The error for a wrong command line or configuration, which ends the process with exit code 2.

/// A wrong command line or configuration. The text says how to correct it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);
