//! Collects the errors and warnings about files, so that one run reports all of them.

use std::collections::BTreeMap;
use std::fmt::Display;

use regent_types::Code;

use crate::output;

/// Number of records or files that a warning names.
const MAX_NAMED: usize = 3;

/// The errors and warnings of one command.
#[derive(Default)]
pub(crate) struct Findings {
    failures: usize,
    /// The records or files of each warning.
    warnings: BTreeMap<String, Vec<String>>,
}

impl Findings {
    /// Returns the number of files and documents that were rejected.
    pub(crate) fn failures(&self) -> usize {
        self.failures
    }

    /// Prints and counts an error.
    pub(crate) fn fail(&mut self, source: &impl Display, error: anyhow::Error) {
        self.failures += 1;
        output::error(&error.context(source.to_string()));
    }

    /// Prints and counts an error that concerns one document. Returns one that other requests would meet too, such as a missing role.
    pub(crate) fn fail_or_abort(
        &mut self,
        source: &impl Display,
        error: anyhow::Error,
    ) -> anyhow::Result<()> {
        let concerns_document = error.downcast_ref::<regent_client::Error>().is_none_or(|error| {
            matches!(
                error.code(),
                Some(
                    Code::InvalidRequest
                        | Code::TooLarge
                        | Code::QuotaExceeded
                        | Code::WrongState
                        | Code::Changed
                        | Code::TemplateNotFound
                )
            )
        });
        if !concerns_document {
            return Err(error);
        }
        self.fail(source, error);
        Ok(())
    }

    /// Keeps a warning for [`Self::print_warnings`].
    pub(crate) fn warn(&mut self, warning: impl Into<String>, about: &impl Display) {
        self.warnings
            .entry(warning.into())
            .or_default()
            .push(about.to_string());
    }

    /// Prints equal warnings as one line.
    pub(crate) fn print_warnings(&self) {
        for (warning, names) in &self.warnings {
            let named = names[..names.len().min(MAX_NAMED)].join(", ");
            output::note(&match names.len().saturating_sub(MAX_NAMED) {
                0 => format!("warning: {named}: {warning}"),
                more => format!("warning: {named} and {more} more: {warning}"),
            });
        }
    }
}
