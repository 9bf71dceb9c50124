//! Checkers for recorded histories of a cluster.
//!
//! The fault suite and the simulation record what their clients observed. The checkers in this package judge these
//! records and know nothing about Regent. Each returns a [`Violation`] that names the checker. If a test breaks a
//! rule on purpose, it can thus require that the right checker notices.
//!
//! All times in a history must come from one clock. Its unit does not matter.

pub mod commands;
pub mod digest;
pub mod effects;
pub mod fencing;
pub mod lease;
pub mod monotonic;
pub mod quota;
pub mod register;
pub mod retry;
pub mod watch;

use std::fmt;

/// A rule that a history violates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Name of the checker.
    pub checker: &'static str,
    /// Sentence that says what is wrong.
    pub what: String,
    /// Part of the history that proves it, one entry per line.
    pub history: Vec<String>,
}

impl Violation {
    /// Creates a violation without history.
    pub fn new(checker: &'static str, what: impl Into<String>) -> Self {
        Self {
            checker,
            what: what.into(),
            history: Vec::new(),
        }
    }

    /// Adds entries of the history.
    #[must_use]
    pub fn with(mut self, history: impl IntoIterator<Item = String>) -> Self {
        self.history.extend(history);
        self
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.checker, self.what)?;
        for line in &self.history {
            write!(f, "\n    {line}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Violation {}
